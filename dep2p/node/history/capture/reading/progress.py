"""Moves a reader's position, and tells its program of each message that the position passes without delivering it.

Invariant: a gap enters the subscription before the position moves past the missing messages. For a durable name it is
also counted as a loss, which is stored before the position is, so that no crash hides it.
"""

from collections import Counter
from collections.abc import Sequence
from typing import Final

import trio
from msgspec.structs import replace

from dep2p.node.history.capture.reading.copies import RETRY_S, ReadableCopies
from dep2p.node.history.capture.reading.durable import Durable, ReaderLoss
from dep2p.node.history.capture.reading.subscription import HistorySubscription
from dep2p.protocols.capture.position import OUT_OF_TURN, Position, Step, StepRun
from dep2p.protocols.capture.wire import Opened, Place, decode
from dep2p.topic_types import TopicMessage

_STEPS_MAX: Final = 100_000
"""Reading pauses while a durable name has this many unconfirmed messages. That is less than `Unconfirmed` can
remember."""
_LINE_END_S: Final = 0.02
"""How often a reader looks whether a line that works again is empty."""

REPLACED: Final = (
    "the capturing queue keeps only last values, and has removed older ones that this subscription may not have read; "
    "a queue without --last-only keeps every message"
)
_REMOVED: Final = "retention has removed messages that this subscription had not read"
_DAMAGED: Final = "stored messages are damaged, and no other copy has replaced them"
_MISSING: Final = "an author's earlier message is missing from every reachable capturing member"
_LATE: Final = "an author's earlier messages were missing without notice, and follow now, out of order"


class ReadProgress:
    """How far one reader has read, and the gaps on its way."""

    def __init__(
        self, position: Position, subscription: HistorySubscription, copies: ReadableCopies, counts: Counter[str]
    ) -> None:
        self.position: Position = position
        """The position after the last message that entered the subscription's buffer."""
        self.durable: Durable | None = None
        """For a durable name: the position of what the program has handled, which follows behind."""
        self.subscription: HistorySubscription = subscription
        self._copies = copies
        self._counts = counts
        self._cut_cause = ReaderLoss.REMOVED
        """Whether retention or damage caused the latest loss of stored messages."""

    def continue_from(self, durable: Durable) -> None:
        """Go on from a durable name's saved position. Call it before the first page is read."""
        self.durable = durable
        self.position = decode(durable.saved().position, Position)

    async def wait_for_room(self) -> None:
        """Wait until the program has caught up far enough for another page."""
        await self.subscription.room()
        while (durable := self.durable) and (durable.unhandled > _STEPS_MAX or durable.set_aside.is_full):  # noqa: ASYNC110
            await trio.sleep(RETRY_S)
        while durable is not None and durable.set_aside.is_line_ending:  # noqa: ASYNC110
            await trio.sleep(_LINE_END_S)

    # The position

    def take(self, step: Step, message: TopicMessage | None = None) -> None:
        """Move the position by one step. A durable name follows once the program has handled ``message``."""
        self.position.take(step)
        if self.durable is not None:
            self.durable.read(step, (message.id,) if message else (), (message.topic,) if message else ())

    def take_run(self, steps: StepRun, messages: Sequence[TopicMessage]) -> None:
        """Do as `take` for consecutive messages of one author."""
        self.position.take(steps.step(0, len(messages)))
        if self.durable is not None:
            self.durable.read(steps, [each.id for each in messages], [each.topic for each in messages])

    def carry_coverage_to_new_run(self, opened: Opened) -> None:
        """Carry over, to a restarted log's new run, the offset up to which its messages were read at other copies."""
        position = self.position
        if (end := position.covered_in(opened.run_ends)) > position.covered.get(opened.run, 0):
            self.take(Step(opened.log, OUT_OF_TURN, covered={opened.run: end}))

    # Gaps

    def report_gap(self, reason: str, count: int = 1) -> None:
        """Tell the program that at least ``count`` messages are missing here."""
        self._counts["gaps"] += 1
        self.subscription.put_gap(reason, count)

    def refuse(self, step: Step, reason: str) -> None:
        """Pass a stored message that has failed a check, and give the program a gap in its place."""
        self._counts["messages_refused"] += 1
        self.subscription.put_gap(reason)
        self.take(step)

    async def pass_removed(self, log: int, removed: Sequence[Place]) -> None:
        """Pass the messages that retention has removed, of which a page lists the last one of each topic.

        Earlier ones are counted when their authors' next messages arrive.
        """
        self._cut_cause = ReaderLoss.REMOVED
        unread = [each for each in removed if not self.position.is_repeat(log, *each[1:], True)]
        if unread:
            await self._report_removed(len(unread))
        for _, stream, seqno in sorted(unread):
            self.take(Step(log, OUT_OF_TURN, stream, seqno, is_repaired=True, follows_gap=True, is_removed=True))

    async def pass_cut(self, log: int, cause: ReaderLoss) -> None:
        """Pass a part of a log that is gone, when the copy cannot say which messages it held."""
        self._cut_cause = cause
        await self._report_removed(1)
        self.take(Step(log, OUT_OF_TURN, is_removed=True))

    async def _report_removed(self, count: int) -> None:
        if self.durable is not None:
            self.durable.lose(self._cut_cause, count)
            await self.durable.record_due_losses()
        self._removal_gap(count)

    def _removal_gap(self, count: int) -> None:
        self._counts["removals_recorded"] += self.durable is not None
        self.report_gap(_DAMAGED if self._cut_cause is ReaderLoss.DAMAGED else _REMOVED, count)

    def after_gap(self, step: Step, missing: int) -> Step:
        """Report a gap before a reliable message if ``missing``, the count of its absent predecessors, is not 0.

        A message that arrives after later ones of its author also gets a gap, unless its absence was already reported.
        ``step`` is the update that will record the message as read. It is returned, in both cases with ``follows_gap``.
        """
        position = self.position
        if not missing:
            if not position.is_late_unreported(step):
                return step
            self.report_gap(_LATE)
        elif step.place is not None and position.chains.is_cut(step.place):
            if (untold := missing - position.chains.told_removed) > 0:
                self._removal_gap(untold)
                if self.durable is not None:
                    self.durable.lose(self._cut_cause, untold)
        else:
            self.report_gap(_MISSING, missing)
            has_asked_all = not self._copies.is_any_failing
            if self.durable is not None and has_asked_all and step.author in position.marks:
                self.durable.lose(ReaderLoss.MISSING, missing)
        return replace(step, follows_gap=True)

    def after_counted_gap(self, step: Step) -> Step:
        """Report any gap before a refused message, as far as its chain's indexes prove one."""
        if step.place is None:
            return step
        missing = self.position.chains.missing_before(step.place, lacks_previous=False, is_log_whole=False)
        return self.after_gap(step, missing)
