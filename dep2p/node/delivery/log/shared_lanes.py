"""Gives each reader of a member its own limit in the lanes of MQTT messages, which all those readers share.

Only a changed limit applies to MQTT messages, so nothing is counted with the default settings.
"""

import math
from collections.abc import Collection, Hashable, Iterable
from weakref import WeakKeyDictionary

from dep2p.base.limits import Limits
from dep2p.node.delivery.receipts import Receipt
from dep2p.node.delivery.sending.sender import PeerSender
from dep2p.protocols.delivery.lanes import CLIENT_LANES
from dep2p.protocols.delivery.reader_shares import ReaderShares
from dep2p.protocols.delivery.readers.directory import ReaderDirectory


class SharedLanes:
    """Keeps the `ReaderShares` of each lane whose member has several readers."""

    def __init__(self, limits: Limits, directory: ReaderDirectory) -> None:
        usual, items_max, bytes_max = Limits(), limits.delivery_queue_items_max, limits.delivery_queue_bytes_max
        self._items_max = math.inf if items_max == usual.delivery_queue_items_max else items_max
        self._bytes_max = math.inf if bytes_max == usual.delivery_queue_bytes_max else bytes_max
        self._is_limited = min(self._items_max, self._bytes_max) < math.inf
        self._shares: WeakKeyDictionary[PeerSender, tuple[int, ReaderShares]] = WeakKeyDictionary()
        """Each with the `PeerSender.numbering` in which it counts."""
        self._directory = directory

    def add(self, kept: Iterable[tuple[PeerSender, Receipt]]) -> None:
        """Count new messages that have just got their numbers."""
        for lane, message in kept if self._is_limited else ():
            if (shares := self._shares_of(lane)) is not None:
                shares.add(self._readers(lane, message.topic), message.number, message.size_bytes)

    def withdraw(self, kept: Iterable[tuple[PeerSender, Receipt]]) -> None:
        """Undo `add` for messages whose commit has failed."""
        for lane, message in kept:
            if lane in self._shares:
                _numbering, shares = self._shares[lane]
                shares.withdraw(self._readers(lane, message.topic), message.number, message.size_bytes)

    def has_room(self, lane: PeerSender, topic: str, size_bytes: int, times: int) -> bool:
        """Whether a lane is shared, and some reader of a new message is within ``times`` its limits.

        One such reader is enough, since it shares its copy with the others.
        """
        shares = self._shares_of(lane) if self._is_limited else None
        return shares is not None and any(
            shares.has_room(each, size_bytes, times) for each in self._readers(lane, topic)
        )

    def _readers(self, lane: PeerSender, topic: str) -> Collection[Hashable]:
        return self._directory.get(lane.peer).readers_of(topic)

    def _shares_of(self, lane: PeerSender) -> ReaderShares | None:
        if lane.lane not in CLIENT_LANES or not self._directory.get(lane.peer).has_several_readers:
            return None
        numbering, shares = self._shares.get(lane, (None, None))
        if shares is None or numbering != lane.numbering:
            shares = ReaderShares(self._items_max, self._bytes_max)
            self._shares[lane] = lane.numbering, shares
            # The readers of older messages that are only on disk are unknown, so those count for nobody.
            for each in lane.core.unsettled.values():
                shares.add(self._readers(lane, each.topic), each.number, each.size_bytes)
        shares.settle(lane.core.settled)
        return shares
