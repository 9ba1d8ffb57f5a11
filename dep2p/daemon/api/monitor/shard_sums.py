"""The counts of this node's distributed queues over all their shards: the one source for every page of the dashboard.

`top` and `check` count only what this node stores, or each dead letter would raise an alert on two members.
"""

import logging
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final, NamedTuple

import trio
from msgspec.structs import replace

from dep2p.control.monitor import BacklogRow, ChannelBacklogRow
from dep2p.daemon.api.context import Control
from dep2p.errors import Dep2pError
lazy from dep2p.protocols.queues.admin import ChannelInfo, QueueInfo

_logger = logging.getLogger("dep2p.daemon.monitor")

_FRESH_S: Final = 10.0
_OF_SUBJECT_FRESH_S: Final = 1.0
"""The queue whose own page is open is read for each view."""
_KEPT_S: Final = 60.0
"""An older reading is from an earlier visit."""
_WAIT_S: Final = 0.5
_ASKED_AT_ONCE: Final = 8
_UNKNOWN: Final = dict.fromkeys(("waiting", "in_flight", "deferred", "dead", "out_per_s", "consumers"))
_READING: Final = "reading its shards"

_QueueKey = tuple[str, str]
"""The names of a realm and a queue."""


class _Reading(NamedTuple):
    at_s: float
    info: "QueueInfo"


@dataclass(slots=True)
class _Readings:
    last: _Reading | None = None
    before: _Reading | None = None
    asked_s: float = float("-inf")
    done: trio.Event | None = None
    """Set when the question in progress is answered; None without one."""

    def per_s(self, count: Callable[[QueueInfo], int]) -> float | None:
        """A shard that leaves or returns changes a count without any work."""
        last, before = self.last, self.before
        if last is None or before is None or last.info.away != before.info.away or last.at_s <= before.at_s:
            return None
        rise = count(last.info) - count(before.info)
        return None if rise < 0 else round(rise / (last.at_s - before.at_s), 2)

    def is_unattended(self, channel: ChannelInfo) -> bool:
        """A worker that calls `receive` is no consumer, and shows by what it takes."""
        is_taken = channel.consumers or channel.in_flight or self.per_s(_count_of(channel.name, "delivered"))
        return channel.ready > 0 and not is_taken


def _count_of(channel: str | None, name: str) -> Callable[[QueueInfo], int]:
    return lambda info: sum(getattr(each, name) for each in info.channels if channel in (None, each.name))


def state_of(*, is_paused: bool, is_unattended: bool, consumers: int) -> str:
    """Return the state of a queue or a channel."""
    return "paused" if is_paused else "no consumer" if is_unattended else "active" if consumers else "idle"


class ShardSums:
    """Asks the shards only while somebody views a page, since that costs other members' links."""

    def __init__(self, control: Control) -> None:
        self._control = control
        self._queues: dict[_QueueKey, _Readings] = {}
        self._turns = trio.CapacityLimiter(_ASKED_AT_ONCE)
        self._has_failed = False

    async def refresh(self, queues: Iterable[_QueueKey], subject: _QueueKey) -> None:
        """Begin the readings that are due, and wait briefly for them. ``queues``: all distributed queues."""
        self._queues = {key: self._queues.get(key) or _Readings() for key in queues}
        now, begun = trio.current_time(), list[trio.Event]()
        for key, each in self._queues.items():
            if each.done is None and now - each.asked_s >= (_OF_SUBJECT_FRESH_S if key == subject else _FRESH_S):
                each.asked_s, each.done = now, trio.Event()
                begun.append(each.done)
                self._control.nursery.start_soon(self._read, key, each, each.done)
        with trio.move_on_after(_WAIT_S):
            for done in begun:
                await done.wait()

    async def _read(self, key: _QueueKey, readings: _Readings, done: trio.Event) -> None:
        try:
            async with self._turns:
                info = await self._control.node.queues.of(key[0]).info(key[1])
            readings.before = readings.last if self._current(key) else None
            readings.last = _Reading(trio.current_time(), info)
        except Dep2pError:  # it was deleted, or its store fails, which has its own finding
            readings.last = None
        except Exception:  # a fault of a display must not end the node
            if not self._has_failed:
                _logger.exception("the monitor could not read the shards of a queue")
            self._has_failed, readings.last = True, None
        finally:
            readings.done = None
            done.set()

    def _current(self, key: _QueueKey) -> tuple[_Readings, QueueInfo] | None:
        readings = self._queues.get(key)
        if readings is None or readings.last is None or trio.current_time() - readings.last.at_s > _KEPT_S:
            return None
        return readings, readings.last.info

    def counts_shard(self, realm: str, queue: str, shard: str) -> bool:
        """Whether the sums of a queue include one of this node's shards."""
        found, own = self._current((realm, queue)), self._control.node.peer_id
        return found is not None and any(
            (each.node, each.shard) == (own, shard) and each.partition not in found[1].away for each in found[1].shards
        )

    def queue_row(self, row: BacklogRow) -> BacklogRow:
        """Return the row of a distributed queue with its sums."""
        if (found := self._current((row.realm, row.name))) is None:
            return replace(
                row, **_UNKNOWN, in_per_s=None, size_bytes=None, kept=None, kept_bytes=None, state_label=_READING
            )
        readings, info = found
        waiting = sum(each.ready for each in info.channels) if info.channels else info.messages
        paused = [each.name for each in info.channels if each.ready and each.is_paused and not info.is_paused]
        unattended = [each.name for each in info.channels if readings.is_unattended(each) and not each.is_paused]
        is_paused = row.state == "paused" or bool(paused and not unattended)
        is_unattended = bool(unattended or (waiting and not info.channels and not info.readers))
        return replace(
            row,
            state=state_of(is_paused=is_paused, is_unattended=is_unattended, consumers=info.consumers),
            state_label="shards unreachable" if info.away else "",
            unattended_channels=() if is_paused else tuple(unattended),
            paused_channels=tuple(paused),
            dead_channels=tuple(each.name for each in info.channels if each.dead),
            waiting=waiting,
            in_flight=info.in_flight,
            deferred=info.deferred,
            dead=info.dead,
            in_per_s=readings.per_s(lambda each: each.counts.get("published", 0)),
            out_per_s=readings.per_s(_count_of(None, "finished")),
            consumers=info.consumers,
            size_bytes=info.bytes,
            kept=info.kept,
            kept_bytes=info.kept_bytes,
            is_partial=bool(info.away),
        )

    def channel_row(self, row: ChannelBacklogRow) -> ChannelBacklogRow:
        """Return the row of a distributed queue's channel with its sums."""
        found = self._current((row.realm, row.queue))
        channel = next((each for each in found[1].channels if each.name == row.name), None) if found else None
        if found is None or channel is None:
            return replace(row, **_UNKNOWN, state_label="" if row.state == "paused" else _READING)
        readings, info = found
        is_unattended = readings.is_unattended(channel)
        return replace(
            row,
            state=state_of(is_paused=row.state == "paused", is_unattended=is_unattended, consumers=channel.consumers),
            state_label="",
            waiting=channel.ready,
            in_flight=channel.in_flight,
            deferred=channel.deferred,
            dead=channel.dead,
            out_per_s=readings.per_s(_count_of(row.name, "finished")),
            consumers=channel.consumers,
            is_partial=bool(info.away),
        )
