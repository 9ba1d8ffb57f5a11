"""Puts the parcels that arrive through the mesh back in lane order, and delivers them as if a holder had sent them.

Invariant: each lane of an author has at most one task, so its parcels are never handled side by side. A task starts
only with a new source, and only that task removes the source, as it ends.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

import trio
from msgspec import Struct, structs

from dep2p.base.concurrency.wait_queue import Sleeper
from dep2p.base.system.clocks import boot_s
from dep2p.node.delivery.arrival import Arrival, TopicAnswer
from dep2p.node.delivery.context import DeliveryContext
from dep2p.node.delivery.receiving.parcel_check import CheckedParcel
from dep2p.node.delivery.receiving.parcels import ForwardedMessages, OpenedParcel
from dep2p.protocols.delivery.lanes import PARCEL_LANES, is_of_subscribers, lane_key
from dep2p.protocols.delivery.mesh import ParcelLine, PassedParcel, ReturnedCursor
from dep2p.protocols.delivery.outcome_codes import MessageOutcome
from dep2p.protocols.delivery.parcels import LaneReport, ParcelAddress
from dep2p.protocols.delivery.receiver import ReceiveWindow
from dep2p.types import PeerId, peer_id_bytes

_WAITING_BYTES_MAX: Final = 4 << 20
"""The most bytes of one author's parcels to buffer. Further ones are dropped, and the author resends them directly."""
_IDLE_S: Final = 60.0


class _Waiting(Struct, frozen=True):
    checked: CheckedParcel
    address: ParcelAddress
    size_bytes: int
    came_s: float


class _MeshSource:
    """Stands in for an inbound link (`LaneSource`) for the parcels of one author's lane that come through the mesh.

    The mesh never resends, so the source ends when a message needs a retry. The author then sends directly.
    """

    def __init__(
        self, context: DeliveryContext, author: PeerId, lane: int, run: bytes, send: Callable[[ReturnedCursor], None]
    ) -> None:
        self.peer: PeerId = author
        self.key: str = f"{lane_key(author, lane)}/mesh"
        self.lane: int = PARCEL_LANES[0]
        self.settled: int = 0
        self.window: ReceiveWindow | None = ReceiveWindow(context.new_epoch())
        self.is_over: bool = False
        self.run = run
        self.line: ParcelLine[_Waiting] = ParcelLine()
        self.latest_id = b""
        self.sleeper = Sleeper()
        self._own = peer_id_bytes(context.gate.rights.own)
        self._send = send

    def answer(self, arrival: Arrival, verdict: TopicAnswer, reason: MessageOutcome | None = None) -> None:
        if verdict in ("absent", "unsubscribed"):
            self.restart("a message has no reader now")
        elif verdict != "here":
            arrival.conclude(verdict, reason)

    def send_cursor(self, report: LaneReport) -> None:
        self._send(ReturnedCursor(0, self.latest_id, structs.replace(report, member=self._own)))

    def restart(self, reason: str) -> None:
        self.is_over = True
        self.sleeper.wake()


class MeshReader:
    """Delivers the mesh's parcels with one task per lane, so a stuck subscription blocks no other lane, nor the
    mesh."""

    def __init__(
        self, context: DeliveryContext, messages: ForwardedMessages, send: Callable[[ReturnedCursor], None]
    ) -> None:
        self._context = context
        self._messages = messages
        self._send = send
        self._sources: dict[PeerId, dict[int, _MeshSource]] = {}

    def take(self, author: PeerId, passed: PassedParcel, checked: CheckedParcel, address: ParcelAddress) -> None:
        """Queue a verified parcel for in-order delivery to this node's readers, or drop it if too many are waiting.

        ``address`` is the parcel's entry for this node, with the lane and the number of the first message.
        """
        if self._context.is_draining or not is_of_subscribers(address.lane):
            return
        sources, run = self._sources.setdefault(author, {}), checked.parcel.records[0].run
        if (source := sources.get(address.lane)) is None:
            source = sources[address.lane] = _MeshSource(self._context, author, address.lane, run, self._send)
            self._context.start(partial(self._read, source, address.lane))
        elif source.run != run:
            source.run, source.line = run, ParcelLine()
        source.line.pass_until(address.settled)
        if sum(each.size_bytes for one in sources.values() for each in one.line.waiting()) > _WAITING_BYTES_MAX:
            self._context.counts["mesh_messages_dropped"] += 1
            return
        waiting = _Waiting(checked, address, len(passed.data), boot_s())
        source.line.put(address.first, len(checked.messages), waiting)
        source.latest_id = passed.parcel_id
        source.sleeper.wake()

    async def _read(self, source: _MeshSource, lane: int) -> None:
        count = 0
        try:
            while not source.is_over:
                if ready := source.line.take():
                    opened = [_opened(source, number, each) for number, each in enumerate(ready, count + 1)]
                    count += len(ready)
                    await self._messages.receive_parcels(opened)
                else:
                    with trio.move_on_after(_IDLE_S) as idle:
                        await source.sleeper.wait()
                    source.is_over |= idle.cancelled_caught
        finally:
            source.is_over = True
            assert self._sources[source.peer][lane] is source
            del self._sources[source.peer][lane]
            if not self._sources[source.peer]:
                del self._sources[source.peer]


def _opened(source: _MeshSource, number: int, waiting: _Waiting) -> OpenedParcel:
    age_s = int(boot_s() - waiting.came_s)
    outer = Arrival(source, number, source.peer, waiting.checked.messages[0], age_s=age_s)
    outer.late_at_s = waiting.came_s + waiting.checked.parcel.ttl_s
    outer.let_go()
    return OpenedParcel(outer, waiting.checked, waiting.address)
