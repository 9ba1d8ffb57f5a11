"""The receive windows of all senders, and when one may be deleted.

A window recognises what its sender resends, so it must stay for as long as that can happen. That a sender is no longer
listed does not prove that it has ended: it may be cut off, with a message whose acknowledgement it has missed. So the
window of an unlisted sender goes only in one of two cases:

- The sender is transient, and has last said that all it sent here is settled. The word of a sender with a disk
  is not enough, since a power cut can bring settled messages back.
- It has sent nothing for twice the longest time to live.
"""

import struct
from collections.abc import Container, Mapping
from itertools import chain
from typing import Final

from dep2p.node.delivery.context import DeliveryContext
from dep2p.node.delivery.types import TTL_MAX_S
from dep2p.protocols.delivery.lanes import lane_key, split_key
from dep2p.protocols.delivery.receiver import ReceiveWindow
from dep2p.storage.delivery_store import InboxRow
from dep2p.types import PeerId

_NOTE: Final = "inbox until "
"""With a lane's key, the note that says until when its window is needed, on the clock of `MessageAges`."""
_TIME: Final = struct.Struct(">d")
_NOT_NEEDED: Final = _TIME.pack(0.0)
_SILENT_S: Final = 2 * TTL_MAX_S


class SenderWindows:
    """Keeps each lane's receive window across reconnects and restarts, until its sender cannot resend anything."""

    def __init__(self, context: DeliveryContext, linked: Container[PeerId]) -> None:
        """``linked``: a live view of the senders that have a link."""
        self._context = context
        self._linked = linked
        self._windows: dict[PeerId, dict[int, ReceiveWindow]] = {}
        self._settled: dict[PeerId, None] = {}
        """The senders that need none of their windows any more."""
        self._unlisted: dict[PeerId, None] = {}
        """The senders that were unlisted at the last sweep, and have opened no link since."""

    def restore(self, key: str, row: InboxRow) -> None:
        """Restore a lane's window from an earlier run."""
        peer, lane = split_key(key)
        window = ReceiveWindow(row.epoch, floor=row.floor, done=row.done, rejected=row.rejected)
        self._windows.setdefault(peer, {})[lane] = window
        self._review(peer)

    def of(self, peer: PeerId) -> Mapping[int, ReceiveWindow]:
        """Return a sender's windows by lane."""
        return self._windows.get(peer, {})

    def open(self, peer: PeerId, lane: int, epoch: bytes) -> ReceiveWindow:
        """Return the window for a new link. It is new if the epoch has changed."""
        if peer not in self._windows and len(self._windows) >= self._context.limits.peers_known_max:
            self._make_room()
        self._context.note(_NOTE + lane_key(peer, lane), None)
        self._settled.pop(peer, None)
        self._unlisted.pop(peer, None)
        windows = self._windows.setdefault(peer, {})
        if lane not in windows or windows[lane].epoch != epoch:
            windows[lane] = ReceiveWindow(epoch)
        return windows[lane]

    def note_settled(self, peer: PeerId, lane: int) -> None:
        """Note that a transient sender has closed a lane's last link, and will resend nothing.

        The window stays while the sender is listed, because it may still ask about messages that it has given up.
        """
        self._context.note(_NOTE + lane_key(peer, lane), _NOT_NEEDED)
        self._review(peer)

    def sweep(self) -> None:
        """Delete the windows that unlisted senders no longer need, and begin to count the silence of the others."""
        context = self._context
        now_s = context.ages.now_s()
        unlinked = (peer for peer in self._windows if peer not in self._linked)
        self._unlisted = {peer: None for peer in unlinked if context.gate.member(peer) is None}
        for peer in list(self._unlisted):
            for lane in list(self._windows[peer]):
                note = _NOTE + lane_key(peer, lane)
                if note not in context.notes:
                    context.note(note, _TIME.pack(now_s + _SILENT_S))
                elif _TIME.unpack(context.notes[note])[0] <= now_s:
                    self._delete(peer, lane)

    def _make_room(self) -> None:
        """Forget one sender without a link: if possible one that is settled, and else one that is unlisted."""
        candidates = chain(self._settled, self._unlisted, self._windows)
        if (peer := next((each for each in candidates if each not in self._linked), None)) is None:
            return
        if peer not in self._settled:
            self._context.counts["senders_forgotten"] += 1
        if peer in self._settled or peer in self._unlisted:
            for lane in list(self._windows[peer]):
                self._delete(peer, lane)
        else:
            del self._windows[peer]  # its rows stay, and protect it again after a restart

    def _review(self, peer: PeerId) -> None:
        notes = self._context.notes
        if all(notes.get(_NOTE + lane_key(peer, lane)) == _NOT_NEEDED for lane in self._windows[peer]):
            self._settled[peer] = None
        else:
            self._settled.pop(peer, None)

    def _delete(self, peer: PeerId, lane: int) -> None:
        context, key = self._context, lane_key(peer, lane)
        del self._windows[peer][lane]
        if not self._windows[peer]:
            del self._windows[peer]
            self._settled.pop(peer, None)
            self._unlisted.pop(peer, None)
        context.journal.delete_inbox(context.realm_id, key)
        context.note(_NOTE + key, None)
