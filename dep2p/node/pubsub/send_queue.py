"""The send queue of one peer: three bounded lanes, written by one task (docs/spec/pubsub.md).

`write_to` takes control first, then messages, then gossip. The queue outlives a lost stream, until `close`. Its state
tells publishers whether to wait, and `dep2p.node.pubsub.backpressure` sets the last two:

- *Free*: messages fill at most half of it.
- *Pressed* (`is_pressed`): they have filled more, so publishers check for room. `full_since_s` says since when they
  wait.
- *Stretched* (`is_stretched`): it takes more than its limits, for what a paused sender had already sent.
- *Slow* (`is_slow`): publishers no longer wait for this peer, so a message that does not fit is refused.

It is free again once less than half is left. Apart from these states, the peer can `pause` topics, whose messages then
wait in `parked` while others pass, and a `Pace` can space the writes for a peer that drops bursts.

Invariants:

- Each lane is bounded in items and bytes. An empty lane takes an item of any size, so that a large message can pass.
- Messages keep their order unless their topic is paused, and the lane has each id only once.
- Gossip never displaces a message: it is dropped to make room.
"""

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from itertools import islice
from typing import Final

import trio
from msgspec import Struct

from dep2p.base.concurrency.wait_queue import Sleeper
from dep2p.base.limits import Limits
from dep2p.gossipsub.effects import Lane
from dep2p.gossipsub.rpc import Rpc, RpcMessage
from dep2p.host.interface import ByteStream
from dep2p.node.pubsub.parked import ParkedMessages
from dep2p.node.pubsub.wire_formats import FrameMessages, Pace
from dep2p.types import PeerId

_CONTROL, _MESSAGE, _GOSSIP = (int(lane) for lane in Lane)
"""Looking up a member of an enumeration costs as much as a small call, and every message passes here."""
_JOIN_BYTES: Final = 262_144
"""About the bytes that are joined into one write."""
_UNSENT_HIGH_BYTES: Final = 131_072
"""With this many unsent bytes in the stream, the writer waits. RPCs that wait in this queue can still be overtaken."""
_UNSENT_LOW_BYTES: Final = 32_768
_PROGRESS_BYTES: Final = 16_384
_PARKED_FACTOR: Final = 4
"""Paused messages may take this many times the limits of the queue, because several readers may be slow."""
_MANY: Final = 1 << 62
_STREAK_GAP_S: Final = 0.001
_STREAK_MIN: Final = 16
_LINGER_S: Final = 0.001_5
"""After so many own messages at such short gaps, the writer waits this long for more to share a signature."""
_SENT_MAX: Final = 20_000
"""The most ids of sent messages remembered for one heartbeat, when sending is paced."""
_BURST_MIN: Final = 24
"""This many messages per heartbeat fit into the queue of a peer that checks none of them meanwhile: go's holds 32."""
_ANNOUNCED_MAX: Final = 3_000
"""go reads ten IHAVE in a heartbeat; one RPC holds some 340 ids."""


class UnsentMessage(Struct, eq=False, gc=False):
    """A message in the queues of its recipients. The writer encodes it, so that those that wait share a signature."""

    message: RpcMessage
    size_bytes: int
    """Bytes of its frame at most."""
    rest: tuple[RpcMessage, ...] = ()
    """The other messages of a whole batch, which are queued with the first. They count in its size."""


class _QueuedRpc(Struct, eq=False):
    """Control or gossip."""

    frame: bytes
    rpc: Rpc


class PeerQueue:
    """RPCs for one peer, in lanes: control goes before messages, gossip after them.

    A lane that has no room refuses; before a message is refused, gossip makes room. The messages outlive a lost stream.
    """

    __slots__ = (
        "_announced",
        "_came_unsigned",
        "_control",
        "_control_bytes_max",
        "_control_items_max",
        "_gossip",
        "_gossip_items_max",
        "_is_closed",
        "_is_overrun",
        "_messages",
        "_next_s",
        "_on_gossip_dropped",
        "_on_low",
        "_on_paced",
        "_pace",
        "_requested",
        "_rest_items",
        "_sent",
        "_sleeper",
        "_streak",
        "_taken_messages",
        "_vain_waits",
        "bytes_by_lane",
        "bytes_max",
        "full_since_s",
        "is_pressed",
        "is_slow",
        "is_stretched",
        "items_max",
        "items_written",
        "message_written_s",
        "paced",
        "parked",
        "peer",
        "pressed_since_s",
        "progress_s",
        "writes",
    )

    def __init__(
        self,
        peer: PeerId,
        limits: Limits,
        on_gossip_dropped: Callable[[PeerId, Rpc], None],
        on_low: Callable[["PeerQueue"], None],
        pace: Pace | None = None,
        on_paced: Callable[[Sequence[RpcMessage]], None] = lambda _messages: None,
    ) -> None:
        """``on_low``: called when a pressed queue has shrunk, for tasks that wait for room.

        ``on_paced``: called with the messages of each write while there is a pace.
        """
        self.peer: PeerId = peer
        self.items_max: int = limits.pubsub_out_items_max
        self.bytes_max: int = limits.pubsub_out_bytes_max
        self._control_items_max = limits.pubsub_out_control_items_max
        self._gossip_items_max = limits.pubsub_out_gossip_items_max
        self._control_bytes_max = max(1, limits.pubsub_out_bytes_max // 8)
        self._on_gossip_dropped = on_gossip_dropped
        self._on_low = on_low
        self._on_paced = on_paced
        self._control: list[_QueuedRpc] = []
        self._messages: dict[bytes, UnsentMessage] = {}
        """By id, the oldest first."""
        self._rest_items = 0
        self._came_unsigned = False
        """Whether the last message was published here, and could still share its signature."""
        self._streak = self._vain_waits = 0
        self._gossip: list[_QueuedRpc] = []
        self.bytes_by_lane: list[int] = [0, 0, 0]
        self._sleeper = Sleeper()
        self._is_closed = False
        self.is_pressed: bool = False
        """Whether it is more than half full: publishers have to check before they publish."""
        self.is_slow: bool = False
        """Whether publishes do not wait for it, until it has caught up."""
        self.is_stretched: bool = False
        """Whether it takes more than its limits, for what a paused sender already has in its stream's window."""
        self.full_since_s: float | None = None
        self.pressed_since_s: float | None = None
        """When a hub first held a sender back for it, since it last was empty."""
        self.parked: ParkedMessages | None = None
        self.message_written_s: float | None = None
        self.progress_s: float = 0.0
        self._pace = pace
        self._taken_messages = 0
        self._next_s = 0.0
        self._sent: deque[tuple[str, bytes]] | None = None  # only a paced peer needs it
        self._announced: dict[bytes, None] = {}
        self._requested: dict[bytes, None] = {}
        self._is_overrun = False
        """The peer has just had a burst, or has dropped messages: it may drop even a few more."""
        self.paced: int = 0
        """How often the writer waited since the peer could not take more messages at once."""
        self.writes: int = 0
        self.items_written: int = 0

    @property
    def items(self) -> int:
        """RPCs that wait, over all lanes."""
        return len(self._control) + len(self._messages) + self._rest_items + len(self._gossip)

    @property
    def waiting_bytes(self) -> int:
        """Bytes that wait, over all lanes."""
        return sum(self.bytes_by_lane)

    @property
    def message_count(self) -> int:
        """Messages that wait, also the parked ones."""
        return len(self._messages) + self._rest_items + (self.parked.items if self.parked else 0)

    @property
    def is_nearly_full(self) -> bool:
        """Whether messages take three quarters of it."""
        items, size_bytes = len(self._messages) + self._rest_items, self.bytes_by_lane[_MESSAGE]
        if self.parked and not self.parked.fits(self.items_max, self.bytes_max):
            return True
        return not self._holds(4 * items // 3, 4 * size_bytes // 3)

    def _holds(self, items: int, size_bytes: int) -> bool:
        factor = _PARKED_FACTOR if self.is_stretched else 1
        return items <= factor * self.items_max and size_bytes <= min(factor, 2) * self.bytes_max

    def parks(self, topic: str) -> bool:
        """Whether the messages of a topic wait beside the queue."""
        return self.parked is not None and self.parked.route_of(topic) is not None

    def pause(self, routes: Sequence[str]) -> None:
        """Let other messages pass those of these topics and patterns, and resume all others."""
        parked = self.parked or ParkedMessages(_PARKED_FACTOR * self.items_max, _PARKED_FACTOR * self.bytes_max)
        added = parked.set_paused(routes, trio.current_time(), may_add=parked.fits(self.items_max, self.bytes_max))
        entries, self.parked = list(self._messages.values()) if added else [], parked
        self._remove(entries)
        for entry in entries:
            messages = (entry.message, *entry.rest)
            for message in messages:
                route, size_bytes = parked.route_of(message.topic), entry.size_bytes // len(messages)
                if route is None or route not in added:  # an older line has later messages
                    self._append(message, size_bytes)
                else:
                    parked.put(route, message, size_bytes)
        self._note_low()
        self._sleeper.wake()

    def _append(self, message: RpcMessage, size_bytes: int) -> None:
        if message.id not in self._messages:
            self._messages[message.id] = UnsentMessage(message, size_bytes)
            self._grown(size_bytes)

    def _unpark(self, parked: ParkedMessages) -> None:
        room = self.items_max // 4 + 1 - len(self._messages), _JOIN_BYTES - self.bytes_by_lane[_MESSAGE]
        for message, size_bytes in parked.take(*room):
            self._append(message, size_bytes)
        self.parked = parked or None
        self._on_low(self)

    def fits(self, size: int) -> bool:
        """Whether the queue would take a message of this encoded size; gossip is dropped to make room."""
        lane = self._messages
        if not lane:
            return True
        return self._holds(len(lane) + self._rest_items + 1, self.bytes_by_lane[_MESSAGE] + size)

    def _fits_as_answer(self, entry: UnsentMessage) -> bool:
        """Whether the peer asked for it, and it fits into twice the limits: a publisher may keep the queue full."""
        items, size_bytes = len(self._messages), self.bytes_by_lane[_MESSAGE] + entry.size_bytes
        return entry.message.id in self._requested and items < 2 * self.items_max and size_bytes <= 2 * self.bytes_max

    def put(self, lane: Lane, frame: bytes, rpc: Rpc) -> bool:
        """Queue control or gossip. Returns False, and does nothing, when its lane is full."""
        size = len(frame)
        if lane == _GOSSIP:
            entries = self._gossip
            if len(entries) >= self._gossip_items_max or (entries and self.waiting_bytes + size > self.bytes_max):
                return False
        else:
            entries = self._control
            if len(entries) >= self._control_items_max or (
                entries and self.bytes_by_lane[_CONTROL] + size > self._control_bytes_max
            ):
                return False
        entries.append(_QueuedRpc(frame, rpc))
        self.bytes_by_lane[lane] += size
        if self._sleeper.task is not None:
            self._sleeper.wake()
        return True

    def put_message(self, entry: UnsentMessage) -> bool:
        """Queue a message, unless it waits already. Returns False, and does nothing, when the lane is full."""
        if (parked := self.parked) is not None and (route := parked.route_of(entry.message.topic)) is not None:
            if fits := parked.fits(1, entry.size_bytes):
                parked.put(route, entry.message, entry.size_bytes)
            return fits
        message_id = entry.message.id
        if message_id not in self._messages:
            if not (self.fits(entry.size_bytes) or self._fits_as_answer(entry)):
                return False
            self._messages[message_id] = entry
            self._came_unsigned = not entry.message.signature
            self._grown(entry.size_bytes)
        return True

    def put_batch(self, entry: UnsentMessage) -> bool:
        """Queue a whole batch. Returns False, and does nothing, unless it is new and fits."""
        lane = self._messages
        if len(lane) + self._rest_items + len(entry.rest) >= self.items_max or entry.message.id in lane:
            return False
        if self.bytes_by_lane[_MESSAGE] + entry.size_bytes > self.bytes_max or self.parked is not None:
            return False
        lane[entry.message.id] = entry
        self._rest_items += len(entry.rest)
        self._grown(entry.size_bytes)
        return True

    def _grown(self, size_bytes: int) -> None:
        lane_bytes = self.bytes_by_lane
        total = lane_bytes[_MESSAGE] = lane_bytes[_MESSAGE] + size_bytes
        if 2 * (len(self._messages) + self._rest_items) > self.items_max or 2 * total >= self.bytes_max:
            self.is_pressed = True
        if self._gossip and total + lane_bytes[_GOSSIP] > self.bytes_max:
            self._drop_gossip()
        if self._sleeper.task is not None:
            self._sleeper.wake()

    def _drop_gossip(self) -> None:
        lane = self._gossip
        dropped = list(lane)
        lane.clear()
        self.bytes_by_lane[_GOSSIP] = 0
        for entry in dropped:
            self._on_gossip_dropped(self.peer, entry.rpc)

    @property
    def has_messages(self) -> bool:
        """Whether a message waits that `discard` might find."""
        return bool(self._messages)

    def discard(self, message_ids: Iterable[bytes]) -> int:
        """Drop messages that the peer has by now, a batch only as a whole. Returns how many of them were waiting."""
        lane, ids = self._messages, set(message_ids)
        named = [lane[message_id] for message_id in ids if message_id in lane]
        return self._remove([entry for entry in named if ids.issuperset([each.id for each in entry.rest])])

    def _remove(self, entries: list[UnsentMessage]) -> int:
        lane, size, rest = self._messages, 0, 0
        for entry in entries:
            del lane[entry.message.id]
            size += entry.size_bytes
            rest += len(entry.rest)
        if not lane:
            lane.clear()  # iterating an emptied dict still scans its deleted slots
            self.pressed_since_s = None
        self.bytes_by_lane[_MESSAGE] -= size
        self._rest_items -= rest
        return len(entries) + rest

    def clear(self, *, keep_messages: bool = False) -> int:
        """Drop all waiting RPCs; with ``keep_messages`` only control and gossip. Returns how many messages are lost."""
        lost = 0 if keep_messages else self._remove(list(self._messages.values()))
        if self.parked and not keep_messages:
            lost, self.parked = lost + self.parked.items, None
        self._control.clear()
        self._gossip.clear()
        self.bytes_by_lane[_CONTROL] = self.bytes_by_lane[_GOSSIP] = 0
        self._note_low()
        return lost

    def close(self) -> None:
        """End `write_to`, when it comes to this."""
        self._is_closed = True
        self._sleeper.wake()

    async def write_to(self, stream: ByteStream, frame: FrameMessages, *, has_batches: bool = False) -> None:
        """Write the queue, until `close` or until the stream ends (StreamClosedError)."""
        self.progress_s = trio.current_time()
        while not self._is_closed:
            if self._pace is not None and self._taken_messages:
                await self._wait_for_peer(self._pace)
            if self._messages:
                self.message_written_s = trio.current_time()
            data = self._take(frame)
            if data is None:
                await self._sleeper.wait()
                if has_batches and self._continues_streak():
                    await self._linger()
                continue
            self.writes += 1
            stream.write_nowait(data, urgent=True)
            if stream.unsent_bytes > _UNSENT_HIGH_BYTES:
                while stream.unsent_bytes > _UNSENT_LOW_BYTES:  # on a thin link, all of it takes longer than a stall
                    await stream.drain(max(_UNSENT_LOW_BYTES, stream.unsent_bytes - _PROGRESS_BYTES))
                    self.progress_s = trio.current_time()
                self._note_low()
            else:
                self.progress_s = trio.current_time()
                self._note_low()
                if self._messages or self._control or self._gossip or self.parked:
                    await trio.lowlevel.checkpoint()

    def _continues_streak(self) -> bool:
        is_own = len(self._messages) == 1 and self._came_unsigned and not self._rest_items
        if (
            is_own
            and not (self._control or self.is_pressed)
            and 0 < trio.current_time() - self.progress_s < _STREAK_GAP_S
        ):
            self._streak += 1
            return self._streak > _STREAK_MIN
        if self._streak > 0:
            self._streak = min(self._streak, _STREAK_MIN) // 2
        return False

    async def _linger(self) -> None:
        await trio.sleep(_LINGER_S)
        is_in_vain = len(self._messages) <= 1
        self._vain_waits = self._vain_waits + 1 if is_in_vain else 0
        if is_in_vain:  # the program may wait for what each message causes, so try again ever more rarely
            self._streak = _STREAK_MIN - 4 ** min(self._vain_waits, 6)

    def end_streak(self) -> None:
        """Note a message from the peer. It may be an answer, so the next own messages must not wait."""
        if self._streak > 0:
            self._streak = 0

    async def _wait_for_peer(self, pace: Pace) -> None:
        """Give the peer time for the messages of the last write."""
        now = trio.current_time()
        self._next_s = max(self._next_s, now) + self._taken_messages * pace.interval_s / pace.messages
        self._taken_messages = 0
        if self._messages:
            self.paced += 1
            await trio.sleep_until(self._next_s)

    def end_pace(self) -> None:
        """Write as fast as the peer reads from now on."""
        self._pace = None

    def take_burst(self) -> dict[str, list[bytes]]:
        """Ids by topic of what was sent since the last call, if that was so much that the peer may have dropped some.

        Announced to the peer, they let it ask for those that it does not have. Empty without a pace.
        """
        sent, found = self._sent, dict[str, list[bytes]]()
        if sent is None:
            return found
        was_overrun, self._is_overrun = self._is_overrun, len(sent) > _BURST_MIN
        if not (was_overrun or self._is_overrun):
            sent.clear()
            self._announced = {}
            return found
        for _ in range(min(len(sent), _ANNOUNCED_MAX)):
            topic, message_id = sent.popleft()
            found.setdefault(topic, []).append(message_id)
        self._announced = {message_id: None for ids in found.values() for message_id in ids}
        return found

    def count_dropped(self, asked: Iterable[bytes]) -> int:
        """Count the ids that the peer asks for although they were sent to it: it had no room for them."""
        dropped = sum(1 for message_id in asked if self._announced.pop(message_id, 0) is None)
        self._is_overrun |= dropped > 0
        return dropped

    def expect_answers(self, asked: Iterable[bytes]) -> None:
        """Let the messages that a paced peer asks for go first. It lowers this node's score if they come late."""
        if self._pace is not None:
            self._requested.update(dict.fromkeys(islice(asked, _ANNOUNCED_MAX - len(self._requested))))

    def _put_answers_first(self) -> None:
        lane, requested, self._requested = self._messages, self._requested, {}
        if answers := {each: lane[each] for each in requested if each in lane}:
            self._messages = answers | lane

    def _take(self, frame: FrameMessages) -> bytes | None:
        """Dequeue everything pending, up to the size of one write; return None if nothing is pending."""
        pieces: list[bytes] = []
        room = _JOIN_BYTES
        if self.parked is not None:
            self._unpark(self.parked)
        if self._requested:
            self._put_answers_first()
        if self._control:
            room = self._take_rpcs(self._control, _CONTROL, pieces, room)
        if self._messages and room > 0:
            room = self._take_messages(frame, pieces, room)
        if self._gossip and not self._messages:
            self._take_rpcs(self._gossip, _GOSSIP, pieces, room)
        return b"".join(pieces) if pieces else None

    def _take_rpcs(self, entries: list[_QueuedRpc], lane: int, pieces: list[bytes], room: int) -> int:
        taken = 0
        while taken < len(entries) and room > 0:
            frame = entries[taken].frame
            pieces.append(frame)
            room -= len(frame)
            self.bytes_by_lane[lane] -= len(frame)
            taken += 1
        del entries[:taken]
        self.items_written += taken
        return room

    def _take_messages(self, frame: FrameMessages, pieces: list[bytes], room: int) -> int:
        count_max, size = _MANY if self._pace is None else self._pace.messages, 0
        entries: list[UnsentMessage] = []
        taken: list[RpcMessage] = []
        for entry in self._messages.values():
            if len(taken) >= count_max or (size >= room and not _stay_together(taken[-1], entry.message)):
                break
            entries.append(entry)
            taken.append(entry.message)
            taken += entry.rest
            size += entry.size_bytes
        self.items_written += self._remove(entries)
        if self._pace is not None:
            self._taken_messages = len(taken)
            self._sent = self._sent or deque(maxlen=_SENT_MAX)
            self._sent.extend([(message.topic, message.id) for message in taken])
            self._on_paced(taken)
        pieces += frame(taken)
        return room - size

    def _note_low(self) -> None:
        if not self.is_pressed:
            return
        if (
            2 * (len(self._messages) + self._rest_items) < self.items_max
            and 2 * self.bytes_by_lane[_MESSAGE] < self.bytes_max
        ):
            self.is_pressed = False
            self.is_slow = self.is_stretched = False
            self.full_since_s = None
        self._on_low(self)


def _stay_together(last: RpcMessage, following: RpcMessage) -> bool:
    """Whether both are of one whole batch, or wait for the same signature."""
    return following.batch is last.batch and (last.batch is not None or not (last.wire or following.wire))
