"""Decides which of the messages that a durable name has set aside its program gets next. Pure.

They wait in *lines*. With ``order_by`` each key has a line, of which only the first message is tried. Without it there
is one line, in which a later message may overtake a failed one. That happens only if the failed one fails just before
and just after the later one succeeds. Overtaken messages have a line of their own, in which none waits for another.

A program that has failed on a message hands the later ones of that line back uncalled, until it gets a batch of it.
"""

import heapq
import math
from collections import OrderedDict, deque
from collections.abc import Callable, Iterator
from itertools import takewhile
from typing import Final

from dep2p.protocols.capture.aside import AsideRow, LineOrder, Standing

_BATCH_MAX: Final = 256
_FIRST_PAUSE_S: Final = 30.0
_PAUSE_MAX_S: Final = 3_600.0
_HEAD_PAUSE_S: Final = 1.0, 30.0
"""The shortest and the longest pause of a message for which others wait."""
_REST_FACTOR: Final = 9
"""Messages that fail again after their pauses take at most a tenth of the handler's time."""
_QUICK_S: Final = 0.01
"""A batch of overtaken messages grows only while each fails faster than this, since new messages wait behind it."""

LineKey = tuple[LineOrder, str | bytes | None]
"""The handler's ``order_by``, and the topic or author whose messages the line has."""
LOOSE: Final[LineKey] = "", ""
"""The one line of a handler without ``order_by``."""
OVERTAKEN: Final[LineKey] = "", None


def key_of_line(order_by: LineOrder, topic: str, stream: bytes) -> LineKey:
    """Return the line in which a message waits."""
    return (order_by, topic if order_by == "topic" else stream[:-1]) if order_by else LOOSE


class Line:
    """The messages of one line, and the batch of them that the program has.

    A row is *ready*, `in_hand`, *paused* until its ``due_s``, or the `_witness`. Without ``order_by``, a later row
    passes the failed ones in three steps: the oldest of them fails once more, the later row succeeds, and each of them
    fails again. If one succeeds instead, an outage has ended, and the later row is repeated so that it stays last.
    """

    def __init__(
        self, key: LineKey, on_done: Callable[[AsideRow], None], on_overtaken: Callable[[AsideRow], None]
    ) -> None:
        """``on_done`` must `remove` a row that is handled for good. ``on_overtaken`` gets one that was passed."""
        self.key: LineKey = key
        self.order_by: LineOrder = key[0]
        self.rows: set[AsideRow] = set()
        self.in_hand: set[AsideRow] = set()
        self.expected: int = 0
        """How many messages will join when the position reaches them."""
        self._on_done = on_done
        self._on_overtaken = on_overtaken
        self._ready: list[tuple[int, AsideRow]] = []
        self._is_ready: set[AsideRow] = set()
        self._timers: list[tuple[float, int, AsideRow]] = []
        self._failed: OrderedDict[AsideRow, None] = OrderedDict()
        """The rows whose standing is FAILED."""
        self._by_topic: dict[str, OrderedDict[AsideRow, None]] = {}
        """Those, and the rows whose standing is ALONE."""
        self._witness: AsideRow | None = None
        """A row that has succeeded ahead of `_doubts`. It stays until they have failed once more."""
        self._doubts: deque[AsideRow] = deque()
        self._has_tried_earlier = False
        """Whether the last batch was a failed row, as the first step of letting a later one pass."""
        self._batch = 1
        self._taken_s = 0.0
        self._rest_until_s = 0.0
        self._is_retry = False
        """Whether the batch in hand is there only because its pause has ended."""

    @property
    def backlog(self) -> int:
        """How many messages are due."""
        return len(self._is_ready) + self.expected

    @property
    def failures(self) -> int:
        """How many messages have failed since the last success."""
        return len(self._failed)

    @property
    def is_ending(self) -> bool:
        """Whether it has no failure left, and only has to be emptied. A key's long line does not count yet."""
        if self.key == OVERTAKEN or self._failed or self._witness:
            return False
        is_busy = self.backlog or any(each.standing is Standing.WAITING for each in self.in_hand)
        return bool(is_busy) and (self.key == LOOSE or self.backlog <= _BATCH_MAX)

    def takes(self, topic: str) -> bool:
        """Return whether a new message must join the line."""
        if self.key != LOOSE:
            return True
        return bool(self.backlog or self.in_hand or self._failed or self._witness or topic in self._by_topic)

    def add(self, row: AsideRow, now_s: float | None) -> None:
        """Add a row. ``now_s`` is the time of its failure; None if it is due."""
        self.rows.add(row)
        if row.standing in (Standing.FAILED, Standing.ALONE):
            self._index(row)
        if now_s is None:
            self._make_ready(row)
        else:
            self._pause(row, now_s)

    def remove(self, row: AsideRow) -> None:
        """Remove a row that was handled or given up."""
        self.rows.discard(row)
        self._is_ready.discard(row)
        self._unindex(row)
        if (head := next(iter(self._failed), None)) is not None:  # it may have had the long pause of a later one
            head.due_s = min(head.due_s, self._taken_s + _HEAD_PAUSE_S[1])

    def end_pause(self, row: AsideRow, now_s: float) -> None:
        """Make a failed row due now. The rules of order still decide when it is called."""
        self._rest_until_s = 0.0
        if row.due_s > now_s:
            row.due_s = now_s
            if next(iter(self._failed), None) is not row:
                heapq.heappush(self._timers, (now_s, row.number, row))

    def next_due_s(self) -> float:
        """Return when the next pause ends."""
        if self.in_hand:
            return math.inf
        head, due_s = next(iter(self._failed), None), self._timers[0][0] if self._timers else math.inf
        if self._is_ready:
            due_s = 0.0 if self.key == OVERTAKEN else math.inf
        due_s = max(self._rest_until_s, due_s)
        return due_s if head is None else min(due_s, head.due_s)

    def _end_pauses(self, now_s: float) -> None:
        """The oldest failed message shows when an outage ends. The others come only when nothing else is due.

        The oldest may be bad as well, so one of the others follows each of its retries, even before its own pause ends.
        """
        self._is_retry = self.key == OVERTAKEN or not self._is_ready
        until_s = now_s
        if (head := next(iter(self._failed), None)) is not None and head.due_s <= now_s:
            self._make_ready(head)
            until_s = math.inf if len(self._failed) > 1 and head.due_s else now_s
        while self._is_retry and self._timers and self._timers[0][0] <= until_s and self._rest_until_s <= now_s:
            due_s, _, row = heapq.heappop(self._timers)
            if row in self.rows and row.due_s == due_s:
                self._make_ready(row)
                if self.key != OVERTAKEN:
                    break

    def take(self, now_s: float) -> list[AsideRow]:
        """Return the next batch. It is empty while the program has one, and while none is due."""
        if self.in_hand or (self.key == OVERTAKEN and now_s < self._rest_until_s):
            return []
        self._has_tried_earlier &= bool(self._is_ready)  # the later one may have been dropped
        if not self._has_tried_earlier:
            self._end_pauses(now_s)
            self._taken_s = now_s
        self._settle_witness()
        batch = [self._doubts[0]] if self._witness is not None else self._take_ready()
        self.in_hand.update(batch)
        return batch

    def _take_ready(self) -> list[AsideRow]:
        batch: list[AsideRow] = []
        while self._ready and len(batch) < self._batch:
            if (row := self._ready[0][1]) not in self._is_ready:
                heapq.heappop(self._ready)
                continue
            if (earlier := next(self._before(row), None)) is not None:
                if batch or self.key != LOOSE:
                    break
                self._has_tried_earlier = not self._has_tried_earlier
                if self._has_tried_earlier:
                    return [earlier]
            self._is_ready.remove(heapq.heappop(self._ready)[1])
            batch.append(row)
            if earlier is not None:
                break
        return batch

    def _before(self, row: AsideRow) -> Iterator[AsideRow]:
        """Yield the failed rows that ``row`` must not pass without trying them, oldest first. Some come twice."""
        both = heapq.merge(self._failed, self._by_topic.get(row.topic, ()), key=lambda each: each.number)
        return takewhile(lambda each: each.number < row.number, both)

    def succeeded(self, row: AsideRow) -> None:
        """Note that the handler has returned."""
        self.in_hand.discard(row)
        self._batch, self._has_tried_earlier = min(_BATCH_MAX, self._batch + 1), False
        if row not in self.rows:
            return
        if self._witness is not None and self._doubts and row is self._doubts[0]:  # so an outage has just ended
            self._make_ready(self._witness)
            self._witness = None
        if row.standing in (Standing.FAILED, Standing.ALONE) or self._failed:
            for later in [
                each for each in (*self._failed, *self._by_topic.get(row.topic, ())) if each.number > row.number
            ]:
                self._wait_again(later)
        if self._witness is None and (doubts := dict.fromkeys(self._before(row))):
            self._wait_again(row)
            self._is_ready.discard(row)
            self._witness, self._doubts = row, deque(doubts)
        else:
            self._on_done(row)

    def failed(self, row: AsideRow, now_s: float, *, is_overtaken: bool) -> None:
        """Note that the handler has raised."""
        self.in_hand.discard(row)
        if row not in self.rows:
            return
        if self._is_retry:
            self._rest_until_s = now_s + min(_PAUSE_MAX_S, _REST_FACTOR * (now_s - self._taken_s))
        if self.key == OVERTAKEN:
            self._batch = min(_BATCH_MAX, self._batch + 1) if now_s - self._taken_s < _QUICK_S * self._batch else 1
            self._pause(row, now_s)
            return
        self._batch = self._batch if is_overtaken else 1
        if self._witness is not None and self._doubts and row is self._doubts[0]:
            self._doubts.popleft()
            is_overtaken |= row.topic == self._witness.topic
            row.standing = Standing.ALONE
            self._failed.pop(row, None)
        elif row.standing is Standing.WAITING:
            row.standing = Standing.FAILED
            self._index(row)
        self._is_ready.discard(row)
        if is_overtaken:
            self.remove(row)
            self._on_overtaken(row)
        else:
            self._pause(row, now_s)
        self._settle_witness()

    def handed_back(self, row: AsideRow) -> None:
        """Note that the handler was not called."""
        self.in_hand.discard(row)
        if row in self.rows:
            self._make_ready(row)

    def _settle_witness(self) -> None:
        while self._doubts and self._doubts[0] not in self.rows:
            self._doubts.popleft()
        if (witness := self._witness) is not None and not (self._doubts and witness in self.rows):
            self._witness = None
            self._on_done(witness)

    def _wait_again(self, row: AsideRow) -> None:
        self._unindex(row)
        row.standing, row.due_s = Standing.WAITING, 0.0
        self._make_ready(row)

    def _make_ready(self, row: AsideRow) -> None:
        if row not in self._is_ready and row not in self.in_hand:
            self._is_ready.add(row)
            heapq.heappush(self._ready, (row.number, row))

    def _pause(self, row: AsideRow, now_s: float) -> None:
        """A message waits for as long as it has been failing."""
        if row.first_failed_s is None:
            row.first_failed_s = now_s
        is_head = next(iter(self._failed), None) is row
        low_s, high_s = _HEAD_PAUSE_S if is_head else (_FIRST_PAUSE_S, _PAUSE_MAX_S)
        row.due_s = now_s + min(high_s, max(low_s, now_s - row.first_failed_s))
        if not is_head:
            heapq.heappush(self._timers, (row.due_s, row.number, row))

    def _index(self, row: AsideRow) -> None:
        if row.standing is Standing.FAILED:
            self._failed[row] = None
        self._by_topic.setdefault(row.topic, OrderedDict())[row] = None

    def _unindex(self, row: AsideRow) -> None:
        self._failed.pop(row, None)
        if (same := self._by_topic.get(row.topic)) is not None:
            same.pop(row, None)
            if not same:
                del self._by_topic[row.topic]
