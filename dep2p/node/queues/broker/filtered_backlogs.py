"""Counts the backlog of a channel without the messages that its filter will reject.

A channel applies its filter as it reads, so one that is paused or has no consumer would count every message of its
queue. Finishing the others early would store a range for each gap between two matches, so this only counts them.
"""

from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final
from weakref import WeakKeyDictionary

import trio

from dep2p.errors import Dep2pError
from dep2p.protocols.queues.channel import Channel
from dep2p.protocols.queues.cursor import PartitionCursor
from dep2p.protocols.queues.message import QueuedMessage, is_damaged
from dep2p.protocols.queues.partition_log import PartitionLog
from dep2p.protocols.queues.queue import Queue
from dep2p.protocols.queues.range_set import Ranges

_PAGE_ITEMS: Final = 256
_PAGE_BYTES: Final = 1 << 20
_PAGES_MAX: Final = 64
"""Pages of one channel in one call, so that a description stays quick. The next call goes on from there."""
_MATCHES_MAX: Final = 50_000
"""Each match may split a range in memory, so the scan of a partition stops after this many."""

ReadPage = Callable[[PartitionLog, int, int, int], Awaitable[list[QueuedMessage]]]


@dataclass(slots=True)
class _Scan:
    """The unread messages of one partition from ``start`` up to, but without, ``end``."""

    epoch: tuple[int, int]
    start: int
    end: int
    rejected: Ranges = field(default_factory=Ranges)


class FilteredBacklogs:
    """The backlogs of one engine's channels. Messages that no scan has reached count as matches."""

    def __init__(self, read_page: ReadPage) -> None:
        self._read_page = read_page
        self._scans: WeakKeyDictionary[Channel, dict[int, _Scan]] = WeakKeyDictionary()

    def ready(self, channel: Channel) -> int:
        """Return how many messages wait for a consumer."""
        return max(0, channel.depth - channel.deferred - self.rejected(channel))

    def rejected(self, channel: Channel) -> int:
        """Return how many messages of `Channel.depth` are known not to match."""
        if channel.filter is None or channel not in self._scans:
            return 0
        return sum(self._scan_of(channel, channel.position(each)).rejected.items for each in self._scans[channel])

    async def scan(self, queues: Iterable[Queue]) -> None:
        """Apply the filters of the channels that deliver nothing now to more of their unread messages."""
        channels = [
            (queue, channel)
            for queue in queues
            if queue.is_loaded
            for channel in queue.channels.values()
            if channel.filter is not None and (channel.is_paused or queue.is_paused or not channel.consumers)
        ]
        for queue, channel in channels:
            with suppress(Dep2pError):  # the queue was deleted meanwhile, or its store fails, which has its own report
                await self._scan_channel(queue, channel)

    async def _scan_channel(self, queue: Queue, channel: Channel) -> None:
        pages = 0
        for position in [channel.position(each) for each in queue.logs]:
            while pages < _PAGES_MAX and await self._scan_page(channel, position):
                pages += 1

    async def _scan_page(self, channel: Channel, position: PartitionCursor) -> bool:
        """Scan the next page; return whether there was one."""
        assert channel.filter is not None
        scan, log = self._scan_of(channel, position), position.log
        first = scan.end
        if first > log.visible or first - scan.start - scan.rejected.items >= _MATCHES_MAX:
            return False
        seqs = range(first, min(log.visible + 1, first + _PAGE_ITEMS))
        if all(seq in log.rows for seq in seqs):
            messages = [log.rows[seq] for seq in seqs]
            if len(seqs) == _PAGE_ITEMS:
                await trio.lowlevel.checkpoint()
        else:
            messages = await self._read_page(log, first, _PAGE_ITEMS, _PAGE_BYTES)
        if scan.end == first:  # else another caller has scanned this page meanwhile
            for each in messages:
                if position.is_done(each.seq) or each.only_channel == channel.id or is_damaged(each):
                    continue
                if each.only_channel or not channel.filter.matches(each.attributes, each.body):
                    scan.rejected.add(each.seq)
            scan.end = messages[-1].seq + 1 if messages else seqs.stop
        return True

    def _scan_of(self, channel: Channel, position: PartitionCursor) -> _Scan:
        """Return a partition's scan without what the channel has read or lost since."""
        start = max(position.read, position.cursor.ack_floor + 1, position.log.trimmed + 1)
        epoch = (channel.counts["filtered"], channel.counts["seeks"])  # either changes which messages are done
        scans = self._scans.setdefault(channel, {})
        scan = scans.get(position.log.id)
        if scan is None or scan.epoch != epoch or start < scan.start:
            scan = scans[position.log.id] = _Scan(epoch, start, start)
        scan.rejected.remove_range(0, start - 1)
        scan.start, scan.end = start, max(start, scan.end)
        return scan
