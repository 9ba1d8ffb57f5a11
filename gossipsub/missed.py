"""Counts by which a subscriber finds out that it has missed messages (docs/spec/pubsub.md §5.2). Pure.

An author numbers its messages over all topics, so a gap in the numbers proves nothing. The subscriber asks the author
how many messages of a range were for its subscription, and compares that with the number that came.
"""

from collections import defaultdict, deque
from collections.abc import Sequence
from typing import Final

from dep2p.base.topic_patterns import has_wildcard, matcher

_RUNS_MAX: Final = 8_192
_STEPS_MAX: Final = 8 * _RUNS_MAX
"""Bounds the work that one request of any member can cause."""
_RESTART_GAP: Final = 1 << 28
"""Numbers start at the clock's nanoseconds, so a larger gap means that the author has restarted."""


class PublishLog:
    """The topics of this node's latest publishes, as runs of consecutive numbers."""

    __slots__ = ("_runs", "_topic", "last")

    def __init__(self) -> None:
        self._runs: deque[tuple[int, str]] = deque(maxlen=_RUNS_MAX)
        self._topic = ""
        self.last: int = 0

    def add(self, seqno: int, topic: str) -> None:
        """Note the next publish. One with an empty topic is never counted."""
        if topic != self._topic:
            self._topic = topic
            self._runs.append((seqno, topic))
        self.last = seqno

    def add_all(self, first: int, topics: Sequence[str]) -> None:
        """Note the next publishes."""
        if topics.count(topics[0]) == len(topics):
            self.add(first, topics[0])
        else:
            self._runs.extend(enumerate(topics, first))
        self._topic, self.last = topics[-1], first + len(topics) - 1

    def last_of(self, name: str) -> int:
        """Return the number of a topic's last remembered message, or 0."""
        end = self.last
        for first, topic in reversed(self._runs):
            if topic == name:
                return end
            end = first - 1
        return 0

    def count(self, subscribed: str, low: int, high: int) -> int:
        """Count the remembered messages from ``low`` to ``high`` that a topic or pattern gets."""
        count, end, matches = 0, self.last, matcher(subscribed)
        for first, topic in reversed(self._runs):
            if end < low:
                break
            if first <= high and topic and matches(topic):
                count += min(end, high) - max(first, low) + 1
            end = first - 1
        return count

    def count_first(self, questions: Sequence[tuple[str, int, int]]) -> list[int]:
        """Do as `count` for the first of these, in one scan of the log."""
        spans: defaultdict[str, list[tuple[int, int]]] = defaultdict(list)
        end, lowest = self.last, min((low for _, low, high in questions if low <= high), default=self.last)
        for first, topic in reversed(self._runs):
            if end < lowest:
                break
            if topic:
                spans[topic].append((first, end))
            end = first - 1
        counts, steps = list[int](), 0
        for name, low, high in questions:
            if steps >= _STEPS_MAX:
                break
            found = spans.get(name, [])
            if has_wildcard(name):
                found = [span for topic in filter(matcher(name), spans) for span in spans[topic]]
                steps += max(len(spans), _RUNS_MAX // 4)  # compiling it is work too
            steps += len(found)
            counts.append(sum(max(0, min(end, high) - max(first, low) + 1) for first, end in found))
        return counts


class Heard:
    """What one subscription has received from one author since the last comparison."""

    __slots__ = ("_after", "_within", "checked", "failures", "fence", "had_outage", "last", "was_cut_off", "was_down")

    def __init__(self, first: int) -> None:
        self.checked: int = first - 1
        self.fence: int = self.checked
        """The end of the range that is being compared; it starts after `checked`."""
        self.last: int = self.checked
        self.was_down: bool = False
        """Whether the author has been reported as gone since its first message."""
        self.was_cut_off: bool = False
        """Whether this node has been without a hub since the last comparison."""
        self.had_outage: bool = False
        """Whether the way from the author was interrupted since the last comparison."""
        self.failures: int = 0
        """The questions about that time that the author has not answered."""
        self._within = self._after = 0

    def add(self, first: int, count: int) -> bool:
        """Note messages with consecutive numbers. Return whether there is a gap before them."""
        gap = first - self.last - 1
        if abs(gap) > _RESTART_GAP:
            self.checked = self.fence = self.last = first - 1
            self._within = self._after = gap = 0
        if first > self.fence:
            self._after += count
        elif first > self.checked:
            self._within += count
        if gap >= 0:
            self.last = first + count - 1
        return gap > 0

    def close_range(self, authors_last: int = 0) -> None:
        """End the range to compare at the last message, or at the author's last one if that is of the same run."""
        if 0 < authors_last - self.last <= _RESTART_GAP:
            self.last = authors_last
        self.fence, self._within, self._after = self.last, self._within + self._after, 0

    @property
    def is_whole(self) -> bool:
        """Whether every number of the closed range has come, so that the author need not be asked."""
        return self._within >= self.fence - self.checked

    def settle(self, published: int) -> int:
        """Take the author's count for the closed range, and return how many of them did not come."""
        missed = max(0, min(published, self.fence - self.checked) - self._within)
        self.checked, self._within, self.had_outage = self.fence, 0, False
        return missed
