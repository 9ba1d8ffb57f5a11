"""The broker's side of simple consumers: receive, ack and change_invisible as calls of their own.

Received messages belong to their requester (a member, or this node's programs) for their invisible duration, even if
its connection is lost or the broker restarts cleanly. Afterwards they are redelivered. RocketMQ calls this a simple
consumer; nothing here is retried.
"""

from collections import deque
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

import trio
from cachetools import FIFOCache

from dep2p.errors import NotInFlightError, QueueConsumerClosedError, QueueExistsError, QueueFullError
from dep2p.node.queues.broker.copy_channels import continue_if_gone, note_worker
from dep2p.node.queues.broker.inspector import readable
from dep2p.node.queues.broker.interfaces import EngineCore, ReceivingEngine
from dep2p.protocols.queues import consumer as core
from dep2p.protocols.queues.attendance import PAUSE_MAX_S
from dep2p.protocols.queues.channel import Channel
from dep2p.protocols.queues.channel_notes import record_of
from dep2p.protocols.queues.consumer import HeldRun
from dep2p.protocols.queues.exclusive_channel import ExclusiveChannel
from dep2p.protocols.queues.message import QueuedMessage, is_damaged
from dep2p.protocols.queues.names import is_ephemeral, message_id, parse_message_id
from dep2p.protocols.queues.queue import Queue
from dep2p.protocols.queues.stored_holds import (
    HOLDS_NOTE,
    StoredHold,
    StoredReceiver,
    decode_receivers,
    encode_receivers,
)

WAIT_MAX_S: Final = 20.0
_WAIT_MIN_S: Final = 0.05
"""The minimum timeout of a receive, even one that does not wait, because a delivery needs a commit."""
BODIES_BYTES: Final = 524_288
"""About the bytes of the bodies in one reply."""
_SHARED_BODY_BYTES_MAX: Final = 1_048_576
"""Every member takes a reply with such a body. A larger one goes alone, so that it fails alone."""
HELD_ITEMS_MAX: Final = 16_384
HELD_BYTES_MAX: Final = 67_108_864
"""Bytes that one receiver may hold of a channel without an acknowledgement: all of them are in memory."""
_ATTEMPTS_REMEMBERED: Final = 512
_SWEEP_S: Final = 30.0
_READ_ITEMS: Final = 512
_HANDLES_PER_MOVE: Final = 100_000
"""Added to the attempt in a handle for each move of its channel: another copy gives the same id to another message."""

Key = tuple[int, int]


class ReceivedDelivery(NamedTuple):
    """A message that was received."""

    delivery: core.ChannelDelivery
    handle: str
    invisible_s: float


class _Waiter:
    """A receive that waits."""

    __slots__ = ("arrived", "attempt_id", "got", "items", "size")

    def __init__(self, items: int, attempt_id: str) -> None:
        self.items = items
        self.attempt_id = attempt_id
        self.size = 0
        self.got: list[core.ChannelDelivery] = []
        self.arrived = trio.Event()

    def has_room(self, body_bytes: int) -> bool:
        if self.got and body_bytes > _SHARED_BODY_BYTES_MAX:
            return False
        return len(self.got) < self.items and self.size < BODIES_BYTES


class Receiver:
    """The messages that one simple consumer has received from one channel and holds."""

    def __init__(self, engine: EngineCore, channel: Channel, name: str, moves: int) -> None:
        self._handle_base = moves % _HANDLES_PER_MOVE * _HANDLES_PER_MOVE
        self.channel = channel
        self.closed: str = ""
        self.used_at: float = engine.now()
        self.core: core.ChannelConsumer = core.ChannelConsumer(
            name,
            core.ConsumerWindow(0, HELD_BYTES_MAX, channel.queue.options.msg_timeout_s),
            on_deliver=self._on_deliver,
            on_closed=self._on_closed,
        )
        self.core.is_one_program = False
        self._engine = engine
        self._waiters: deque[_Waiter] = deque()
        self._spare: list[Key] = []
        """Messages that arrived while no receive was waiting, and must be released."""
        self._attempts: FIFOCache[str, list[tuple[Key, int]]] = FIFOCache(_ATTEMPTS_REMEMBERED)
        self._ended: FIFOCache[str, None] = FIFOCache(_ATTEMPTS_REMEMBERED)
        """Ids of abandoned attempts. They get no messages, even if they arrive late."""
        if isinstance(channel, ExclusiveChannel):
            channel.attach_receiver(self.core)
        else:
            channel.attach(self.core)

    @property
    def waiting(self) -> int:
        """The number of receives that wait."""
        return len(self._waiters)

    @property
    def is_idle(self) -> bool:
        """Whether it holds nothing, and no receive waits."""
        return not self.core.held and not self._waiters

    def _on_deliver(self, runs: list[HeldRun]) -> None:
        for delivery in core.deliveries_of(runs):
            while self._waiters and not self._waiters[0].has_room(len(delivery.message.body)):
                self._waiters.popleft()
            if self._waiters:
                waiter = self._waiters[0]
                waiter.got.append(delivery)
                waiter.size += len(delivery.message.body) + len(delivery.message.attributes)
                waiter.arrived.set()
            else:
                self._spare.append((delivery.partition, delivery.message.seq))
        while self._waiters and self._waiters[0].got:
            self._waiters.popleft()
        if self._spare:
            trio.lowlevel.current_trio_token().run_sync_soon(self._release_spare)

    def _on_closed(self, reason: str) -> None:
        self.closed = reason
        for waiter in self._waiters:
            waiter.arrived.set()
        self._waiters.clear()

    def _release_spare(self) -> None:
        spare, self._spare = self._spare, []
        for key in sorted(spare, reverse=True):
            if key in self.core.held:
                self.channel.release(self.core, key)
        self._engine.changed()

    def _set_ready(self) -> None:
        wanted = sum(waiter.items for waiter in self._waiters)
        ready = min(HELD_ITEMS_MAX, len(self.core.held) + wanted) if wanted else 0
        self.channel.set_ready(self.core, ready)
        self._engine.changed()

    async def receive(
        self, items: int, wait_s: float, invisible_s: float, attempt_id: str, *, only_again: bool = False
    ) -> list[ReceivedDelivery]:
        """Return the available messages, at least one unless ``wait_s`` is over. ``only_again``: only those that
        this attempt received before.

        Raises QueueFullError: too much is unacknowledged.
        """
        self.channel.attendance.poll(self._engine.wall_us() / 1e6)
        again = self._received_before(attempt_id, invisible_s)
        if again or only_again or attempt_id in self._ended:
            await trio.lowlevel.checkpoint()
            return again
        held = self.core.held
        if len(held) >= HELD_ITEMS_MAX or self.core.held_bytes >= HELD_BYTES_MAX:
            await trio.lowlevel.checkpoint()
            raise QueueFullError(
                f"{len(held)} received messages of {self.core.held_bytes} bytes are not acknowledged: ack some, or "
                "wait until their invisible duration has expired"
            )
        waiter = _Waiter(items, attempt_id)
        self._waiters.append(waiter)
        self._set_ready()
        try:
            with trio.move_on_after(max(_WAIT_MIN_S, wait_s)):
                await waiter.arrived.wait()
        except BaseException:
            self._release(waiter)
            raise
        finally:
            if waiter in self._waiters:
                self._waiters.remove(waiter)
            if not self.closed:
                self._set_ready()
        if self.closed and not waiter.got:
            raise QueueConsumerClosedError(f"nothing more can be received: {self.closed}")
        if attempt_id in self._ended:
            self._release(waiter)
            return []
        received = [each for each in (self._hold(delivery, invisible_s) for delivery in waiter.got) if each]
        if attempt_id and received:
            self._attempts[attempt_id] = [
                ((each.delivery.partition, each.delivery.message.seq), each.delivery.attempts) for each in received
            ]
        return received

    def _release(self, waiter: _Waiter) -> None:
        self._spare += [(each.partition, each.message.seq) for each in waiter.got]
        self._release_spare()

    def end(self, attempt_id: str) -> None:
        """Give up a receive: release the messages that it got, or gets yet."""
        self._ended[attempt_id] = None
        for waiter in self._waiters:
            if waiter.attempt_id == attempt_id:
                waiter.arrived.set()
        for key, attempts in self._attempts.pop(attempt_id, ()):
            held = self.core.held.get(key)
            if held is not None and held.attempts == attempts:
                self._spare.append(key)
        self._release_spare()

    def _received_before(self, attempt_id: str, invisible_s: float) -> list[ReceivedDelivery]:
        """Return the messages of an earlier receive that is retried because its answer was lost."""
        found: list[ReceivedDelivery] = []
        for key, attempts in self._attempts.get(attempt_id, ()) if attempt_id else ():
            held = self.core.held.get(key)
            if held is not None and held.attempts == attempts:
                received = self._hold(
                    core.ChannelDelivery(key[0], held.messages[key], attempts, held.deadline), invisible_s
                )
                found += [received] if received is not None else []
        return found

    def _hold(self, delivery: core.ChannelDelivery, invisible_s: float) -> ReceivedDelivery | None:
        key = (delivery.partition, delivery.message.seq)
        held = self.core.held.get(key)
        if held is None:
            return None
        left_s = self._hold_for(key, held, invisible_s)
        return ReceivedDelivery(delivery, f"{message_id(*key)}-{self._handle_base + delivery.attempts}", left_s)

    def _hold_for(self, key: Key, held: HeldRun, invisible_s: float) -> float:
        now = self._engine.now()
        until: float = min(now + invisible_s, held.first + self.channel.queue.options.msg_timeout_max_s)
        self.core.hold_until(key, until)
        self._engine.changed()
        return max(0.0, until - now)

    def _held(self, handle: str) -> tuple[Key, HeldRun] | None:
        key, attempts = parse_handle(handle)
        partitions = self.channel.queue.partition_ids
        if not key[0] and len(partitions) == 1:  # of a shard, whose number members do not know
            key = (partitions[0], key[1])
        held = self.core.held.get(key)
        return (key, held) if held is not None and self._handle_base + held.attempts == attempts else None

    def ack(self, handles: Sequence[str]) -> list[str]:
        """Acknowledge messages. Return the handles that are not held any more. Raises ``ValueError`` for a malformed
        handle."""
        found = {handle: self._held(handle) for handle in handles}
        self.channel.finish(self.core, [each[0] for each in found.values() if each is not None])
        self._engine.changed()
        return [handle for handle, each in found.items() if each is None]

    def change_invisible(self, handle: str, invisible_s: float) -> float:
        """Deliver a message again after ``invisible_s`` from now, unless it is acknowledged before; return the time
        that it got.

        Raises NotInFlightError, ``ValueError``.
        """
        found = self._held(handle)
        if found is None:
            raise NotInFlightError(
                f"the message {handle[:40]} is not held here any more: it timed out, or is already finished"
            )
        key, held = found
        if invisible_s > 0:
            return self._hold_for(key, held, invisible_s)
        self.channel.requeue(self.core, key, 0.0, "it was made visible", self._engine.now())
        self._engine.changed()
        return 0.0

    def for_storing(self) -> list[StoredHold]:
        """Describe the messages that receives have returned."""
        now = self._engine.now()
        attempt_ids = {each: attempt_id for attempt_id, got in self._attempts.items() for each in got}
        return [
            StoredHold(
                *key, run.attempts, now - run.first, run.deadline - now, attempt_ids.get((key, run.attempts), "")
            )
            for key, run in self.core.held.items()
            if run.is_out and key not in self._spare
        ]

    def restore(self, stored: StoredReceiver, messages: Mapping[Key, QueuedMessage]) -> None:
        """Hold those messages again whose time is not over."""
        away_s = max(0.0, (self._engine.wall_us() - stored.stopped_us) / 1e6)
        stopped_at = self._engine.now() - away_s
        for hold in stored.holds:
            key = (hold.partition, hold.seq)
            if hold.left_s <= away_s or key not in messages:
                continue
            held = core.HeldMessage(messages[key], hold.attempts, stopped_at - hold.age_s, is_out=True)
            is_held = self.channel.restore_hold(self.core, hold.partition, held, stopped_at + hold.left_s)
            if is_held and hold.attempt_id:
                self._attempts.setdefault(hold.attempt_id, []).append((key, hold.attempts))


class SimpleReceivers:
    """All receivers of an engine, by channel and requester."""

    def __init__(self, engine: ReceivingEngine) -> None:
        self._engine = engine
        self._receivers: dict[tuple[int, str], Receiver] = {}
        self._number = 0
        self._is_sweeping = False

    def __len__(self) -> int:
        return len(self._receivers)

    @property
    def waiting(self) -> int:
        """The number of receives that wait."""
        return sum(each.waiting for each in self._receivers.values())

    async def receiver(
        self,
        namespace: str,
        name: str,
        channel: str,
        owner: str,
        *,
        from_start: bool,
        of_distributed: bool = False,
        exclusive: bool | None = None,
    ) -> Receiver:
        """Return the receiver of a channel and a requester. The channel is made if it is new, except one
        ``of_distributed``: the controller of a distributed queue makes it in all partitions. Raises
        ChannelNotFoundError then, ``ValueError`` for an ephemeral one, QueueExistsError when it is not as
        ``exclusive`` says (None takes any)."""
        require_lasting(channel)
        queue = await self._engine.loaded(namespace, name)
        if not of_distributed:
            await continue_if_gone(self._engine, queue, channel, owner)
        if queue.channels.get(channel) is None and not of_distributed:
            await self._engine.create_channel(
                namespace, name, channel, from_start=from_start, exclusive=bool(exclusive)
            )
        found = queue.channel(channel)
        if exclusive is not None:
            _require_strategy(found, exclusive=exclusive)
            self._engine.check_absent(found)
        known = self._receivers.get((found.id, owner))
        if known is None or known.closed:
            is_full = len(self._receivers) >= self._engine.consumers_max
            self._forget_idle(0.0 if is_full else PAUSE_MAX_S)
            if len(self._receivers) >= self._engine.consumers_max:
                raise QueueFullError(f"too many simple consumers (limit {len(self._receivers)}): close one")
            known = self._add(found, owner)
            note_worker(self._engine, queue, found, owner)
        known.used_at = self._engine.now()
        return known

    def _add(self, channel: Channel, owner: str) -> Receiver:
        self._number += 1
        queue = self._engine.registry.find(channel.queue.namespace, channel.queue.name)
        receiver = Receiver(self._engine, channel, f"{owner} simple {self._number}", record_of(queue, channel.id).moves)
        self._receivers[channel.id, owner] = receiver
        if not self._is_sweeping:
            self._is_sweeping = self._engine.start_soon(self._sweep, "forgetting simple consumers that have ended")
        return receiver

    async def known(self, namespace: str, name: str, channel: str, owner: str) -> Receiver | None:
        """Return the receiver of a channel and a requester, if it has received anything."""
        queue = await self._engine.loaded(namespace, name)
        return self._receivers.get((queue.channel(channel).id, owner))

    async def _sweep(self) -> None:
        """A simple consumer has no connection whose end would tell that it is gone."""
        try:
            while self._receivers:
                await trio.sleep(_SWEEP_S)
                self._forget_idle(PAUSE_MAX_S)
        finally:
            self._is_sweeping = False

    def _forget_idle(self, unused_s: float) -> None:
        now = self._engine.now()
        for key, receiver in list(self._receivers.items()):
            if receiver.closed or (receiver.is_idle and now - receiver.used_at >= unused_s):
                del self._receivers[key]
                if not receiver.closed:
                    receiver.channel.detach(receiver.core, now)
                    self._engine.changed()

    # Restarts

    def store_holds(self) -> None:
        """Put what the receivers hold into the engine's last commit."""
        by_queue: dict[tuple[str, str], list[StoredReceiver]] = {}
        for (channel_id, owner), receiver in self._receivers.items():
            if not receiver.closed and (holds := receiver.for_storing()):
                queue = receiver.channel.queue
                stored = StoredReceiver(channel_id, owner, self._engine.wall_us(), holds)
                by_queue.setdefault((queue.namespace, queue.name), []).append(stored)
        for name, receivers in by_queue.items():
            self._engine.registry.queues[name].set_note(HOLDS_NOTE, encode_receivers(receivers))

    async def read_held(self, queue: Queue) -> dict[Key, QueuedMessage]:
        """Read the messages for `restore_holds`. Raises StoreError."""
        if HOLDS_NOTE not in queue.notes:
            return {}
        holds = [hold for each in decode_receivers(queue.notes[HOLDS_NOTE]) for hold in each.holds]
        found: dict[Key, QueuedMessage] = {}
        for partition in queue.partition_ids:
            seqs = sorted({hold.seq for hold in holds if hold.partition == partition})
            for start in range(0, len(seqs), _READ_ITEMS):
                rows = await self._engine.call(self._engine.store.get, partition, seqs[start : start + _READ_ITEMS])
                found |= {(partition, each.seq): each for each in map(readable, rows) if not is_damaged(each)}
        return found

    def restore_holds(self, queue: Queue, messages: Mapping[Key, QueuedMessage]) -> None:
        """Bring back the receivers of a queue, in the same step that loads it."""
        if HOLDS_NOTE not in queue.notes:
            return
        channels = {each.id: each for each in queue.channels.values()}
        for stored in decode_receivers(queue.notes[HOLDS_NOTE]):
            if stored.channel_id in channels:
                self._add(channels[stored.channel_id], stored.owner).restore(stored, messages)
        queue.set_note(HOLDS_NOTE, None)


def _require_strategy(channel: Channel, *, exclusive: bool) -> None:
    named = f"the channel {channel.name!r} of {channel.queue.name!r}"
    if channel.is_exclusive and not exclusive:
        raise QueueExistsError(f"{named} is exclusive: receive from it with --fifo")
    if exclusive and not channel.is_exclusive:
        raise QueueExistsError(f"{named} is shared, not exclusive: use another channel, or delete this one first")
    if isinstance(channel, ExclusiveChannel) and channel.group.coordinator.members:
        raise QueueExistsError(f"{named} has subscribed consumers, which own its partitions: stop them first")


def require_lasting(channel: str) -> None:
    """Raises ``ValueError`` for the name of an ephemeral channel."""
    if is_ephemeral(channel):
        raise ValueError(
            f"the channel {channel!r} is deleted with its last consumer: subscribe to it, or use another channel"
        )


def parse_handle(handle: str) -> tuple[Key, int]:
    """Parse a receipt handle: the message and the attempt. Raises ``ValueError``."""
    text, _, attempts = handle.partition("-")
    try:
        if not attempts.isascii() or not attempts.isdigit() or len(attempts) > 10:
            raise ValueError
        return parse_message_id(text), int(attempts)
    except ValueError:
        raise ValueError(f"{handle[:40]!r} is not a receipt handle: use the handle of a received message") from None
