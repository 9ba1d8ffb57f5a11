"""Tells the sender of one link what has become of its messages: by results in batches, and by keepalives.

Invariant: a sender hears of a result only when a crash here cannot undo it. Either the lane's window is on disk first,
or the message is *kept*: it is with a reader that has committed it and recognises a repetition.
"""

import weakref
from typing import Final, Protocol

import trio

from dep2p.base.flag import Flag
from dep2p.node.delivery.base.journal import STORE_RETRY_S
from dep2p.node.delivery.context import DeliveryContext
from dep2p.node.realm.links.pull_link import SessionLink
from dep2p.protocols.delivery.outcome_codes import MessageOutcome
from dep2p.protocols.delivery.receiver import ReceiveWindow
from dep2p.protocols.delivery.wire import (
    Ack,
    encode_ack,
    split_ack,
)
from dep2p.storage.delivery_store import InboxRow

ACK_ITEMS: Final = 32
"""After this many results, send an ACK while handling continues, so that the sender can keep sending."""
_DURABLE_ACK_ITEMS: Final = 128
"""Replaces `ACK_ITEMS` with a durable store, where an ACK needs a commit at each end and costs as much as a hundred
messages."""
_SIGN_OF_LIFE_S: Final = 2.0
"""The keepalive interval while a handler runs, which tells the sender that its messages have arrived. It is less than
half the sender's ack timeout.
"""
_RESULTS_S: Final = 0.25
"""How long the results of slow handlers are delayed for batching."""
_UNREPORTED_MAX: Final = 4_096
"""A link stops handling messages while this many results wait to be sent to the sender."""
_NEVER: Final = float("inf")


class AcknowledgedLink(Protocol):
    """What the acknowledger needs of its `ReceiveLink`."""

    link: SessionLink
    window: ReceiveWindow | None
    key: str
    is_over: bool
    is_idle: bool

    @property
    def has_backlog(self) -> bool: ...
    @property
    def is_current(self) -> bool: ...
    def send(self, frame: bytes) -> None: ...


class LinkAcknowledger:
    """The results that a sender has yet to hear of. The link appends to the lists itself, which saves a call."""

    def __init__(self, context: DeliveryContext, owner: AcknowledgedLink) -> None:
        self.armed_at: float = _NEVER
        self.handled: list[int] = []
        self.rejected: list[tuple[int, MessageOutcome]] = []
        self.kept: list[int] = []
        """The messages that their readers have stored, which can be acknowledged before the window is committed."""
        self.handled_count: int = 0
        """How many of `handled` are no duplicates, and have yet to be counted."""
        self.received: int = 0
        """The highest number that has arrived."""
        self.says_received: bool = False
        """Whether a message has arrived that has no result yet, and whose arrival has not been reported."""
        self._context = context
        self._owner: AcknowledgedLink = weakref.proxy(owner)
        """Weak, or a cycle would keep an ended connection in memory. So a deferred call must go through the link."""
        self._is_durable = context.journal.is_durable
        self._ack_items = _DURABLE_ACK_ITEMS if self._is_durable else ACK_ITEMS
        self._reported_s = self._looked_s = 0.0
        self._results = Flag(trio.Event)
        """Set when `write_results` has work."""
        self._collected = Flag(trio.Event)
        """Set when the results are taken, so that the link may handle more."""
        self._is_writing = False
        """Whether results are being written to disk, and so are not reported yet."""

    @property
    def has_results(self) -> bool:
        """Whether some handled or rejected message waits to be reported."""
        return bool(self.handled or self.rejected)

    @property
    def is_committing(self) -> bool:
        """Whether reported results still wait for their commit."""
        return self._is_writing or (self._results.is_set() and bool(self.handled))

    def resume(self) -> None:
        """Start the keepalives, because an idle link has got frames."""
        if (window := self._owner.window) is None or not window.has_working:  # else each arrival would put them off
            self._reported_s = self._looked_s = trio.current_time()
        if self.armed_at == _NEVER:
            self._context.due.schedule(self)

    def end(self) -> None:
        """Stop the keepalives and wake the waiting tasks, because the link is over."""
        self._context.due.forget(self)
        self._results.set()
        self._collected.set()

    # Results

    def report_handled(self, number: int) -> None:
        """Queue an acknowledgement for the sender."""
        self.handled.append(number)
        if self._owner.is_idle:
            self.report()

    def report_rejected(self, number: int, reason: MessageOutcome) -> None:
        """Queue a rejection for the sender."""
        self.rejected.append((number, reason))
        if self._owner.is_idle:
            self.report()

    def report(self) -> None:
        """Pass on the results so far: at once without a disk, and otherwise through `write_results`."""
        self._context.counts["messages_handled"] += self.handled_count + len(self.kept)
        self.handled_count = 0
        if self.kept:
            kept, self.kept = self.kept, []
            self.note_window(is_lazy=True)
            self._put(kept, [])
        if not self.has_results:
            if self.says_received:
                self.says_received = False
                self._put([], [])
            return
        self.says_received = False
        if self._is_durable:
            self._results.set()
        else:
            self._owner.link.pulled.write_now()

    async def end_step(self) -> int:
        """Report results when there are many, and give other tasks a turn: the handlers may never wait.

        Returns how many messages to handle before the next report may be due.
        """
        if len(self.handled) + len(self.rejected) >= self._ack_items:
            self.report()
        if len(self.handled) + len(self.rejected) >= _UNREPORTED_MAX:
            self._collected.clear()
            await self._collected.wait()
        elif self._owner.has_backlog:
            await trio.lowlevel.checkpoint()
        return max(1, min(ACK_ITEMS, self._ack_items - len(self.handled) - len(self.rejected)))

    def note_window(self, *, is_lazy: bool = False) -> None:
        """Store the receive window with the next commit, without waiting for it."""
        window = self._owner.window
        if self._is_durable and window is not None and self._owner.is_current:
            row = InboxRow(window.epoch, *window.dump(), window.dump_unhandled())
            self._context.journal.note_soon(self._context.realm_id, self._owner.key, row, is_lazy=is_lazy)

    async def write_results(self) -> None:
        """Commit results before they are acknowledged, because the sender then deletes the messages for good."""
        context = self._context
        while not self._owner.is_over:
            if not self.has_results:
                self._results.clear()
                await self._results.wait()
                continue
            window = self._owner.window
            assert window is not None
            handled, self.handled = self.handled, []
            rejected, self.rejected = self.rejected, []
            self._collected.set()
            if not self._owner.is_current:
                continue  # the sender has new numbers: nothing waits for these
            row = InboxRow(window.epoch, *window.dump(), window.dump_unhandled())
            self._is_writing = True
            is_written = await context.journal.note_handled(context.realm_id, self._owner.key, row)
            self._is_writing = False
            if is_written:
                self._put(handled, rejected)
            else:  # a sign of life makes the sender wait, instead of using up its attempts
                self.handled[:0], self.rejected[:0] = handled, rejected
                if not self._owner.link.out.items:
                    self._put([], [])
                await trio.sleep(STORE_RETRY_S)

    def collect(self, _bytes_max: int) -> list[bytes]:
        """Return the ACK frames of a node without a disk, when its link is ready to write."""
        if self._is_durable or not self.has_results:
            return []
        handled, self.handled = self.handled, []
        rejected, self.rejected = self.rejected, []
        self._collected.set()
        self._reported_s = trio.current_time()
        return split_ack(self.received, handled, rejected, self._owner.link.level)

    def _put(self, handled: list[int], rejected: list[tuple[int, MessageOutcome]]) -> None:
        if self._owner.link.error is None:
            self._reported_s = trio.current_time()
            if not handled and not rejected and self._may_report_idle():
                self._owner.send(encode_ack(Ack(self.received, is_idle=True)))
            else:
                for frame in split_ack(self.received, handled, rejected, self._owner.link.level):
                    self._owner.send(frame)

    def _may_report_idle(self) -> bool:
        """Whether to tell the sender that the link is idle, so that all unacknowledged messages wait for a program."""
        if self._owner.window is None or self._owner.window.is_handling:
            return False
        has_results = self.has_results or self._is_writing
        return self._owner.is_idle and not self._owner.has_backlog and not has_results

    # A sign of life while handlers run

    def next_deadline(self) -> float | None:
        """Return when to send batched results or a keepalive next, or None if the link has nothing in progress."""
        has_open_messages = self._owner.window is not None and self._owner.window.has_working
        if self._owner.is_over or (self._owner.is_idle and not has_open_messages):
            return None
        return min(self._reported_s + _SIGN_OF_LIFE_S, self._looked_s + _RESULTS_S)

    def on_deadline(self, now: float) -> None:
        """Send the results of slow handlers, or a keepalive."""
        self._looked_s = now
        if self.has_results or self.kept:
            self.report()
        elif self._owner.link.out.items:
            self._reported_s = now  # the sender has not read the last report yet
        elif now >= self._reported_s + _SIGN_OF_LIFE_S:
            self._put([], [])
