"""Sends a message with many readers into the mesh once, and falls back to direct links for the lanes that stall.

A lane joins the mesh only while it is empty, and stays while its numbers are consecutive. So the first parcel says that
no earlier message is pending, and a reader needs nothing but the mesh to keep the order.
"""

import math
from collections import deque
from collections.abc import Sequence
from itertools import groupby, islice
from typing import Final

import trio
from msgspec import Struct

from dep2p.base.concurrency.wait_queue import Sleeper
from dep2p.errors import ProtocolError, StreamClosedError
from dep2p.node.delivery.forwarding.packing import make_parcel, note_sent, sign_parcel
from dep2p.node.delivery.forwarding.uploaded_lane import UploadedLane
from dep2p.node.delivery.log.message_log import MessageLog
from dep2p.node.delivery.mesh.forwarder import MeshForwarder
from dep2p.node.delivery.receipts import Receipt
from dep2p.node.delivery.sending.sender import PeerSender
from dep2p.node.pubsub.access import author_id
from dep2p.node.pubsub.logged import mark_of
from dep2p.protocols.delivery.lanes import lane_key
from dep2p.protocols.delivery.mesh import MESH_ADDRESSES_MAX, MeshAddress
from dep2p.protocols.delivery.parcels import PARCEL_BYTES, PARCEL_RECORDS_MAX, LaneReport
from dep2p.protocols.delivery.records import TopicRecord, decode_topic_record
from dep2p.protocols.timing.backoff import Backoff

_STALL_S: Final = 3.0
"""A lane falls back to its own link after this long without a confirmation through the mesh, plus the transfer time."""
_BYTES_PER_S: Final = 65_536
_DIRECT: Final = Backoff(first_s=10.0, max_s=3_600.0)
"""The backoff during which a lane uses its own link after the mesh has stalled. It grows with consecutive stalls."""
_IN_FLIGHT_MAX: Final = 4
"""With this many parcels that no reader has confirmed, further messages wait and are batched into the next one."""
_GATHER_S: Final = 0.25
"""The longest batching delay. It is short because the waiting messages may be for other readers than the slow ones."""
_UNCONFIRMED_MAX: Final = 64
"""The hard limit on unconfirmed parcels, beyond which readers would have no room. A large parcel counts as several."""


class _MeshLane(UploadedLane):
    """The state of a lane that uses the mesh. ``held`` is the number of the last message sent."""

    numbers: range = range(0)
    """The numbers of the lane's messages that the mesh carries."""


class _Message(Struct, frozen=True):
    record: TopicRecord
    size_bytes: int
    taken_s: float
    copies: dict[_MeshLane, Receipt]

    def awaited(self) -> dict[_MeshLane, Receipt]:
        """Return the message's receipt in each lane that still waits for the mesh to deliver it."""
        return {lane: each for lane, each in self.copies.items() if each.number in lane.numbers and not each.has_ended}

    @property
    def is_in_flight(self) -> bool:
        return not any(each.has_ended for each in self.copies.values()) and bool(self.awaited())


class MeshAuthor:
    """Batches this node's messages into parcels for the mesh."""

    def __init__(self, log: MessageLog, forwarder: MeshForwarder) -> None:
        self._log = log
        self._context = log.context
        self._forwarder = forwarder
        self._lanes: dict[str, _MeshLane] = {}
        self._unsent: deque[_Message] = deque()
        self._unsent_bytes = 0
        self._in_flight: list[_Message] = []
        """The last message of each parcel that no reader has confirmed."""
        self._sent_s = -math.inf
        self._sleeper = Sleeper()
        self._context.start(self._send_all)

    def _state(self, lane: PeerSender) -> _MeshLane | None:
        state = self._lanes.get(lane.key)
        return state if state is not None and state.lane is lane else None

    # For the log

    def take(self, copies: Sequence[tuple[PeerSender, Receipt]]) -> None:
        """Queue committed messages for the mesh, for those of their lanes that can use it now."""
        joining = {lane for lane, _ in copies if not (lane.core.unsettled or lane.tail.items)}
        for body, alike in groupby(copies, lambda copy: copy[1].body):
            message = _Message(decode_topic_record(body), len(body), trio.current_time(), {})
            if not message.record.run or self._unsent_bytes > self._context.limits.delivery_queue_bytes_max:
                return
            for lane, copy in islice(alike, MESH_ADDRESSES_MAX):
                if lane in joining:
                    joining.remove(lane)
                    self._join(lane, copy.number)
                if (state := self._state(lane)) is not None and state.numbers.stop == copy.number:
                    state.numbers = range(state.numbers.start, copy.number + 1)
                    message.copies[state] = copy
            self._unsent.append(message)
            self._unsent_bytes += message.size_bytes
            self._sleeper.wake()

    def _join(self, lane: PeerSender, number: int) -> None:
        state = self._lanes[lane.key] = self._state(lane) or _MeshLane(self._log, lane)
        needs_own_link = self._context.gaps.has(lane.peer) or lane.core.is_leaving
        if needs_own_link or trio.current_time() < state.direct_until_s:
            state.numbers = range(0)
            return
        state.numbers, state.held = range(number, number), number - 1
        state.progress_s = trio.current_time()
        if lane.link is not None:
            lane.link.end(StreamClosedError("the mesh carries this lane"))

    def carries(self, lane: PeerSender) -> bool:
        """Whether the mesh is delivering a lane's oldest pending message, so that the lane needs no link of its own."""
        state = self._state(lane)
        return state is not None and (first := state.lane.core.oldest) is not None and first.number in state.numbers

    def is_sending(self, lane: PeerSender) -> bool:
        """Whether shutdown should wait for a lane: it uses the mesh, and a parcel is due soon or was only just sent."""
        now = trio.current_time()
        return self.carries(lane) and (now < self._sent_s + _GATHER_S or self._next_due_s() <= now + _GATHER_S)

    def paged_in(self, lane: PeerSender) -> None:
        """Apply the reader's last cursor to the messages that a lane has just loaded from disk."""
        if (state := self._state(lane)) is not None:
            state.confirm()
            self._sleeper.wake()

    async def until_direct(self, lane: PeerSender) -> None:
        """Wait while the mesh delivers a lane's messages. If confirmations stall, take the lane off the mesh."""
        if (state := self._state(lane)) is None:
            return
        while (first := state.lane.core.oldest) is not None and first.number in state.numbers:
            lane.receiver.is_forwarded, now = True, trio.current_time()
            patience_s = self._context.gate.topology.timeout_s(_STALL_S, 16) + len(first.body) / _BYTES_PER_S
            if now >= state.progress_s + patience_s:
                self._leave(state)
            else:
                with trio.move_on_at(state.progress_s + patience_s):
                    await state.sleeper.wait()
        self._sleeper.wake()

    def _leave(self, state: _MeshLane) -> None:
        self._context.counts["mesh_lanes_stalled"] += 1
        state.refusals += 1
        state.numbers, state.direct_until_s = range(0), trio.current_time() + _DIRECT.after(state.refusals)
        state.sleeper.wake()

    # Parcels

    async def _send_all(self) -> None:
        while True:
            if (due_s := self._next_due_s()) <= trio.current_time():
                self._send(self._next_batch())
                await trio.lowlevel.checkpoint()
            else:
                with trio.move_on_at(due_s):
                    await self._sleeper.wait()

    def _next_due_s(self) -> float:
        """Return when to send the next parcel, or when to check again if too many parcels are unconfirmed.

        Minus infinity means at once, and infinity that there is nothing to send.
        """
        if not self._unsent:
            return math.inf
        self._in_flight = [each for each in self._in_flight if each.is_in_flight]
        if len(self._in_flight) < _IN_FLIGHT_MAX:
            return -math.inf
        if sum(math.ceil(each.size_bytes / PARCEL_BYTES) for each in self._in_flight) < _UNCONFIRMED_MAX:
            return self._unsent[0].taken_s + _GATHER_S
        return trio.current_time() + _STALL_S  # a message expires without an event

    def _next_batch(self) -> list[_Message]:
        """Dequeue the messages for one parcel, which have consecutive numbers in the same lanes."""
        batch, size, expected = list[_Message](), 0, dict[_MeshLane, int]()
        while self._unsent and len(batch) < PARCEL_RECORDS_MAX:
            message = self._unsent[0]
            numbers = {lane: each.number for lane, each in message.awaited().items()}
            if batch and (numbers != expected or size + message.size_bytes > PARCEL_BYTES):
                break
            batch.append(self._unsent.popleft())
            size, expected = size + message.size_bytes, {lane: number + 1 for lane, number in numbers.items()}
        self._unsent_bytes -= size
        return batch

    def _send(self, batch: list[_Message]) -> None:
        if not (firsts := batch[0].awaited()):
            return
        addresses = [
            MeshAddress(mark_of(each.peer), each.lane, each.number, state.lane.core.settled)
            for state, each in firsts.items()
        ]
        records, any_lane = [each.record for each in batch], next(iter(firsts))
        parcel = make_parcel(self._log, addresses, [each.copies[any_lane] for each in batch], records)
        if not self._forwarder.publish(sign_parcel(self._log, parcel), records):
            for state in firsts:
                self._leave(state)
            return
        self._in_flight.append(batch[-1])
        self._sent_s = trio.current_time()
        for state, first in firsts.items():
            if state.lane.core.settled + 1 >= first.number:
                state.progress_s = trio.current_time()
            state.held = first.number + len(batch) - 1
            note_sent(self._log, [each.copies[state] for each in batch])

    def on_cursor(self, report: LaneReport) -> None:
        """Take a reader's cursor that has come back for one of this node's parcels."""
        if (state := self._lanes.get(lane_key(author_id(report.member), report.lane))) is None:
            return
        try:
            state.take_cursor(report.cursor)
        except ProtocolError:  # the neighbour that has brought it cannot check it
            self._context.counts["cursors_malformed"] += 1
            return
        if state.numbers:
            state.refusals = 0
        self._sleeper.wake()
