"""Keeps the `Attendance` of an engine's channels, also over a clean restart."""

from collections import defaultdict
from typing import Final
from weakref import WeakKeyDictionary

from dep2p.node.queues.broker.interfaces import EngineCore
from dep2p.protocols.queues.attendance import ATTENDANCE_NOTE, decode_attendance, encode_attendance
from dep2p.protocols.queues.channel import Channel
from dep2p.protocols.queues.queue import Queue

_ANNOUNCED_S: Final = 120.0
"""How long a controller's word counts that a channel has workers. It outlasts the controller's restart."""


class ExpectedWorkers:
    """It counts links, because `Channel.consumers` also has pollers, and lost consumers that still hold messages."""

    def __init__(self, engine: EngineCore) -> None:
        self._engine = engine
        self._subscribed: defaultdict[Channel, int] = defaultdict(int)
        self._announced_until: WeakKeyDictionary[Channel, float] = WeakKeyDictionary()

    @property
    def _now_s(self) -> float:
        return self._engine.wall_us() / 1e6

    def is_attended(self, channel: Channel) -> bool:
        """Return whether a channel has a consumer, or one that only pauses or waits behind a barrier."""
        if channel.consumers or channel.attendance.expects_worker(self._now_s):
            return True
        return channel in self._announced_until and self._engine.now() < self._announced_until[channel]

    def announced(self, channel: Channel) -> None:
        """Note the word of a shard's controller that the channel has workers."""
        self._announced_until[channel] = self._engine.now() + _ANNOUNCED_S

    def attached(self, channel: Channel) -> None:
        """Note a new subscribed consumer."""
        if not self._subscribed[channel]:
            channel.attendance.arrive(self._now_s, channel.counts["finished"])
        self._subscribed[channel] += 1
        self._announced_until.pop(channel, None)

    def detached(self, channel: Channel) -> None:
        """Note the end of a subscribed consumer."""
        self._subscribed[channel] -= 1
        if not self._subscribed[channel]:
            del self._subscribed[channel]
            has_backlog = channel.depth > channel.deferred
            channel.attendance.leave(self._now_s, channel.counts["finished"], has_backlog=has_backlog)

    def store(self) -> None:
        """Put the channels whose workers pause on purpose into the engine's last commit."""
        for queue in self._engine.registry.queues.values():
            pausing = {
                channel.id: channel.attendance
                for channel in queue.channels.values()
                if channel.attendance.is_periodic and channel.attendance.expects_worker(self._now_s)
            }
            if pausing and not queue.is_ephemeral:
                queue.set_note(ATTENDANCE_NOTE, encode_attendance(pausing))

    def restore(self, queue: Queue) -> None:
        """Take the note of a queue that has just been loaded."""
        if ATTENDANCE_NOTE in queue.notes:
            stored = decode_attendance(queue.notes[ATTENDANCE_NOTE])
            for channel in queue.channels.values():
                channel.attendance = stored.get(channel.id, channel.attendance)
            queue.set_note(ATTENDANCE_NOTE, None)
