"""Tracks recalls: requests that a holder delete a lane's parcels, because their author has dropped or moved messages.

Invariant: a recall stays stored until a holder has answered it, so it survives a restart of either node.
"""

from typing import Final

from msgspec import Struct, msgpack

from dep2p.base.concurrency.wait_queue import WaitQueue
from dep2p.node.delivery.context import DeliveryContext
from dep2p.node.delivery.sending.sender import PeerSender
from dep2p.types import PeerId

_RECALL_NOTE: Final = "recall "
_HOLDER_NOTE: Final = "uploaded "


class _Uploaded(Struct, array_like=True, frozen=True):
    holder: PeerId
    elsewhere_until: int
    """An earlier holder may have the messages below this number."""


class ParcelRecalls:
    """Stores for each lane which holder has its parcels, and whether a request to delete them (a recall) is pending."""

    def __init__(self, context: DeliveryContext) -> None:
        self._context = context
        self._answered = WaitQueue()
        self._forgotten_by: dict[str, PeerId] = {}
        """By lane key, the holder that confirmed the latest request to delete that lane's parcels."""

    def _uploaded(self, lane: PeerSender) -> _Uploaded | None:
        stored = self._context.notes.get(_HOLDER_NOTE + lane.key)
        return None if stored is None else msgpack.decode(stored, type=_Uploaded)

    def was_uploaded(self, lane: PeerSender) -> bool:
        """Whether any message of a lane has ever been uploaded to a holder."""
        return self._uploaded(lane) is not None

    def note_upload(self, lane: PeerSender, holder: PeerId) -> None:
        """Record that a lane's parcels are now uploaded to ``holder``, and whether an earlier holder may have some."""
        before = self._uploaded(lane)
        if before is None or before.holder != holder:
            uploaded = _Uploaded(holder, 0 if before is None else lane.core.next_number)
            self._context.note(_HOLDER_NOTE + lane.key, msgpack.encode(uploaded))

    def add(self, lane: PeerSender) -> None:
        """Record that the holder must be asked to delete a lane's parcels."""
        self._forgotten_by.pop(lane.key, None)
        self._context.note(_RECALL_NOTE + lane.key, b"")

    def is_due(self, lane: PeerSender) -> bool:
        """Whether a request to delete a lane's parcels still awaits the holder's answer."""
        return _RECALL_NOTE + lane.key in self._context.notes

    def due_keys(self) -> list[str]:
        """Return the keys of the lanes for which `is_due` holds."""
        return [key.removeprefix(_RECALL_NOTE) for key in self._context.notes if key.startswith(_RECALL_NOTE)]

    def forget(self, key: str) -> None:
        """Delete what is stored for the lane with this key, which no longer exists."""
        self._forgotten_by.pop(key, None)
        self._context.note(_RECALL_NOTE + key, None)
        self._context.note(_HOLDER_NOTE + key, None)

    def answered(self, lane: PeerSender, holder: PeerId, *, has_forgotten: bool) -> None:
        """Record a holder's answer to a request to delete a lane's parcels, and wake the tasks that wait for it.

        ``has_forgotten`` says that the holder deleted the parcels while none was on its way to the reader.
        """
        if has_forgotten:
            self._forgotten_by[lane.key] = holder
        self._context.note(_RECALL_NOTE + lane.key, None)
        self._answered.wake_all()

    def expects_answer(self, lane: PeerSender) -> bool:
        """Whether a request to delete a lane's parcels is pending, and the holder is connected and so can answer."""
        uploaded = self._uploaded(lane) if self.is_due(lane) else None
        return uploaded is not None and self._context.gate.verified_connection(uploaded.holder) is not None

    async def has_succeeded(self, lane: PeerSender, first: int) -> bool:
        """Wait for the holder's answer to the request to delete a lane's parcels.

        Returns True if no holder can still deliver a dropped message numbered ``first`` or higher. Returns False at
        once if the lane has no connected holder.
        """
        uploaded = self._uploaded(lane)
        if uploaded is None or self._context.gate.verified_connection(uploaded.holder) is None:
            return False
        while self.is_due(lane):
            await self._answered.wait()
        return self._forgotten_by.get(lane.key) == uploaded.holder and first >= uploaded.elsewhere_until
