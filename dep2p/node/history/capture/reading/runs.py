"""The fast path of a history reader: it delivers the messages of a page that need no check for repeats or gaps.

A *run* is one author's consecutive messages, whatever their topics, each of which directly follows the one before. If
the message before a run was new and in order, so is the whole run, and the position moves once for all of it. Each
message still passes the checks of signature, filter and right. One that fails a check ends the run, and is read alone.
"""

from collections import deque
from collections.abc import Iterator
from itertools import takewhile
from typing import NamedTuple

from dep2p.base.topic_patterns import has_wildcard, matcher
from dep2p.gossipsub.rpc import RpcMessage
from dep2p.node.history.capture.chain_links import continuing
from dep2p.node.history.capture.envelope import sender_of
from dep2p.node.history.capture.reading.bookmarks import ReaderBookmarks
from dep2p.node.history.capture.reading.context import ReaderContext
from dep2p.node.history.capture.reading.progress import ReadProgress
from dep2p.node.history.capture.sources import CaptureSource
from dep2p.protocols.capture.position import Step, StepRun
from dep2p.protocols.capture.wire import Capture, Opened, Row
from dep2p.protocols.rights.right_set import RightKind, RightSet
from dep2p.protocols.rights.seal_mark import is_sealed
from dep2p.topic_types import TopicMessage
from dep2p.types import PeerId

CheckedRows = deque[tuple[Row, RpcMessage | None]]
"""The rows of a page, each with its decoded message, or None if its signature is invalid."""


class _Run(NamedTuple):
    messages: list[TopicMessage]
    offsets: list[int]
    seqnos: list[int]
    size_bytes: int


def _signed(unread: CheckedRows) -> Iterator[RpcMessage]:
    """Yield the decoded messages of a page, stopping before the first message that lacks a valid signature."""
    for _, message in unread:
        if message is None:
            return
        yield message


class RunDelivery:
    """Delivers runs to one subscription. Its arguments are those of `PageDelivery`."""

    def __init__(
        self,
        context: ReaderContext,
        topic: str,
        progress: ReadProgress,
        bookmarks: ReaderBookmarks,
        timed_starts: dict[int, Opened],
    ) -> None:
        self._context = context
        self._topic = topic
        self._is_wanted = matcher(topic)
        self._progress = progress
        self._bookmarks = bookmarks
        self._timed_starts = timed_starts

    def deliver(
        self, source: CaptureSource, opened: Opened, before: RpcMessage, step: Step, unread: CheckedRows
    ) -> list[TopicMessage]:
        """Remove the run at the start of ``unread``, deliver it, and return it. It may be empty.

        ``before`` is the message that was just delivered, with the position update ``step``.
        """
        progress, (_, following) = self._progress, unread[0]
        if following is None or following.author != before.author or self._needs_each_alone():
            return []
        candidates = self._gapless(source.capture, before, step, _signed(unread))
        if candidates is None or (rights := self._context.gate.rights.of(sender_of(before.author))) is None:
            return []
        run = self._take(before, candidates, unread, rights, source.peer, step.log)
        if not run.messages:
            return []
        if progress.position.wants_last:
            progress.take(Step(step.log, run.offsets[-1], step.author, run.seqnos[-1]))
        else:
            progress.take_run(StepRun(step, run.offsets, run.seqnos), run.messages)
        if self._bookmarks.marks_each:
            for offset, each in zip(run.offsets, run.messages, strict=True):
                self._bookmarks.note(each.id, opened, each.received_at_s, offset)
        progress.subscription.put_run(run.messages, run.size_bytes)
        return run.messages

    def _needs_each_alone(self) -> bool:
        """Whether a validator may refuse a message, or one may have to wait behind a failed one of its key."""
        durable, validators = self._progress.durable, self._context.pubsub.validators
        return bool(validators.by_topic) or (durable is not None and durable.set_aside.has_ordered_lines)

    def _gapless(
        self, capture: Capture, before: RpcMessage, step: Step, following: Iterator[RpcMessage]
    ) -> Iterator[RpcMessage] | None:
        """Return the leading messages of ``following`` before which no gap can be due; None if no run can begin."""
        position = self._progress.position
        if position.wants_last:
            # A message without dep2p's own headers names no predecessor. A durable name needs a step for each one.
            if self._progress.durable is not None or before.headers.own_keys or not position.can_skip_after(step):
                return None
            return takewhile(lambda each: not each.headers.own_keys, following)
        # An author numbers its messages under each captured pattern. So a reader of that very pattern, at a copy that
        # keeps every message, sees from consecutive numbers that none is missing.
        reads_whole_pattern = self._topic == capture.pattern and has_wildcard(self._topic) and not capture.is_last_only
        if reads_whole_pattern and step.place is not None and position.may_run_after(step):
            return continuing(step.place, self._topic, following)
        return None

    def _take(
        self,
        before: RpcMessage,
        candidates: Iterator[RpcMessage],
        unread: CheckedRows,
        rights: RightSet,
        peer: PeerId,
        log: int,
    ) -> _Run:
        """Remove the leading ``candidates`` from ``unread``, as far as they pass the checks of a single message."""
        is_wanted, start = self._is_wanted, self._timed_starts.get(log)
        since_us = 0 if start is None else start.since_us
        author, seqno, sender = before.author, int.from_bytes(before.seqno), sender_of(before.author)
        has_all_rights = rights.allows(RightKind.PUBLISH, self._topic)
        messages, offsets, seqnos, size_bytes = list[TopicMessage](), list[int](), list[int](), 0
        for signed, (row, _) in zip(candidates, unread, strict=False):
            topic, body, headers, number = signed.topic, signed.data, signed.headers, int.from_bytes(signed.seqno)
            if signed.author != author or number <= seqno:
                break
            if row[1] < since_us or is_sealed(body) or not is_wanted(topic):
                break
            if not (has_all_rights or rights.allows(RightKind.PUBLISH, topic)):
                break
            seqno = number
            size_bytes += len(body) + headers.size_bytes
            offsets.append(row[0])
            seqnos.append(seqno)
            messages.append(TopicMessage(topic, body, sender, seqno, signed.id, peer, headers, row[1] / 1e6))
            if type(row) is not tuple:
                messages[-1].late_at_s = self._progress.subscription.deadline_of(row)
        for _ in messages:
            unread.popleft()
        return _Run(messages, offsets, seqnos, size_bytes)
