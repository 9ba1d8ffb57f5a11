"""Tracks recalls: requests that a holder delete a lane's parcels, because the author has dropped messages in them.

Invariant: a recall stays stored until a holder has answered it, so it survives a restart of either node.
"""

from typing import Final

from msgspec import Struct, msgpack

from dep2p.base.concurrency.wait_queue import WaitQueue
from dep2p.delivery.context import DeliveryContext
from dep2p.delivery.sending.sender import PeerSender
from dep2p.types import PeerId

_RECALL_NOTE: Final = "recall "
_HOLDER_NOTE: Final = "uploaded "


class _Uploaded(Struct, array_like=True, frozen=True):
    holder: PeerId
    elsewhere_until: int
    """An earlier holder may have the messages below this number."""


class ParcelRecalls:
    """The author's record of each lane's holder and unanswered recall."""

    def __init__(self, context: DeliveryContext) -> None:
        self._context = context
        self._answered = WaitQueue()
        self._forgotten_by: dict[str, PeerId] = {}
        """By the key of a lane: the holder that has carried out its last recall."""

    def _uploaded(self, lane: PeerSender) -> _Uploaded | None:
        stored = self._context.notes.get(_HOLDER_NOTE + lane.key)
        return None if stored is None else msgpack.decode(stored, type=_Uploaded)

    def note_upload(self, lane: PeerSender, holder: PeerId) -> None:
        """Note who gets a lane's parcels now."""
        before = self._uploaded(lane)
        if before is None or before.holder != holder:
            uploaded = _Uploaded(holder, 0 if before is None else lane.core.next_number)
            self._context.note(_HOLDER_NOTE + lane.key, msgpack.encode(uploaded))

    def add(self, lane: PeerSender) -> None:
        """Record that the holder must be asked to delete a lane's parcels."""
        self._forgotten_by.pop(lane.key, None)
        self._context.note(_RECALL_NOTE + lane.key, b"")

    def is_due(self, lane: PeerSender) -> bool:
        """Whether a lane's recall has no answer yet."""
        return _RECALL_NOTE + lane.key in self._context.notes

    def answered(self, lane: PeerSender, holder: PeerId, *, has_forgotten: bool) -> None:
        """Record a holder's answer to a recall, and wake the tasks that wait for it."""
        if has_forgotten:
            self._forgotten_by[lane.key] = holder
        self._context.note(_RECALL_NOTE + lane.key, None)
        self._answered.wake_all()

    def expects_answer(self, lane: PeerSender) -> bool:
        """Whether a lane's recall is due at a holder that is connected."""
        uploaded = self._uploaded(lane) if self.is_due(lane) else None
        return uploaded is not None and self._context.gate.verified_connection(uploaded.holder) is not None

    async def has_succeeded(self, lane: PeerSender, first: int) -> bool:
        """Wait for a connected holder's answer. Returns whether no holder has a dropped message from ``first`` on."""
        uploaded = self._uploaded(lane)
        if uploaded is None or self._context.gate.verified_connection(uploaded.holder) is None:
            return False
        while self.is_due(lane):
            await self._answered.wait()
        return self._forgotten_by.get(lane.key) == uploaded.holder and first >= uploaded.elsewhere_until
