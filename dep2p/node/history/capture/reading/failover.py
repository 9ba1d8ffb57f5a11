"""Keeps a reader going while copies fail, disappear and return, and decides when waiting for one is useless."""

import logging
from collections.abc import Awaitable, Callable, Sequence

import trio

from dep2p.errors import Dep2pError
from dep2p.node.history.capture.reading.context import ReaderContext
from dep2p.node.history.capture.reading.copies import RETRY_S, ReadableCopies
from dep2p.node.history.capture.sources import PATIENCE_S, CaptureSource
from dep2p.protocols.rights.right_set import RightKind
from dep2p.types import PeerId

_logger = logging.getLogger("dep2p.pubsub")


class CopyFailover:
    """Visits the copies of a capture in turn, for one reader."""

    def __init__(self, context: ReaderContext, topic: str, copies: ReadableCopies, *, is_durable: bool) -> None:
        self._context = context
        self._topic = topic
        self._copies = copies
        self._is_durable = is_durable
        self._awaited_peer: PeerId | None = None
        """The member whose expired certificate the log has named."""

    async def run(self, visit: Callable[[CaptureSource], Awaitable[None]]) -> Dep2pError:
        """Call ``visit`` for one copy after another, and return the error that ends the subscription.

        That happens when this node loses its right, or when no member has captured the topic for `PATIENCE_S`.
        """
        copies, captured_s, last_listed = self._copies, trio.current_time(), list(self._copies.listed)
        while True:
            if not copies.review():  # a leaf forgets the members of its least recently used queries
                await self._context.sources.look_up(self._topic)
            if copies.review():
                last_listed, self._awaited_peer = list(copies.listed), None
                source = copies.listed[0]
                try:
                    await visit(source)
                except Dep2pError as error:
                    if denial := self._denial():
                        return denial
                    await self._pause_after_failure(source, error)
                copies.move_on_from(source)
                captured_s = trio.current_time()
            elif (lapsed := self._awaited_renewal(last_listed)) is not None:
                if denial := self._denial():
                    return denial
                self._warn_of_expiry(lapsed)
                await self._pause_without_copy()
                captured_s = trio.current_time()
            elif self._awaits_replacement(last_listed):
                await self._pause_without_copy()
            elif trio.current_time() - captured_s > PATIENCE_S:
                return self._context.sources.not_captured(self._topic)
            else:
                await trio.sleep(RETRY_S)

    def _denial(self) -> Dep2pError | None:
        """Return the error if this node has lost its right to the topic, or its membership."""
        return self._context.gate.rights.own_denial(RightKind.SUBSCRIBE, self._topic)

    async def _pause_after_failure(self, source: CaptureSource, error: Dep2pError) -> None:
        self._copies.note_failure(source, error)
        if self._copies.are_all_failing:
            await self._pause_without_copy()
        else:
            await trio.sleep(RETRY_S)

    async def _pause_without_copy(self) -> None:
        self._context.counts["reads_failed"] += 1
        await trio.sleep(RETRY_S * 4)

    def _awaited_renewal(self, ended: Sequence[CaptureSource]) -> PeerId | None:
        """Return this node, or for a durable name a capture's member, if its certificate has expired."""
        peers = [self._context.gate.rights.own, *(each.peer for each in ended if self._is_durable)]
        return next(filter(self._context.sources.is_lapsed, peers), None)

    def _warn_of_expiry(self, lapsed: PeerId) -> None:
        if lapsed != self._awaited_peer:
            self._awaited_peer = lapsed
            _logger.warning(
                "the reader of %r waits, because the certificate of %s has expired: start an admin's node and that "
                "member. If the member is gone for good, remove it, and create its capture on another",
                self._topic,
                lapsed,
            )

    def _awaits_replacement(self, ended: Sequence[CaptureSource]) -> bool:
        """Return whether a durable name's capture was not deleted, but removed with its member.

        Authors then keep their messages for the next capture, however long that takes, so their reader stays too.
        """
        removal = self._context.gate.rights.removal
        return self._is_durable and not self._denial() and any(removal(each.peer) for each in ended)
