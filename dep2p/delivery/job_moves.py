"""Moves the unconfirmed jobs of a worker that has ended, or cannot be reached, to another of its group.

Invariant: a job is in one lane, except between the commit of its copy and its removal. A linked worker keeps its
jobs until it has said, after its row ended, that it has reported every result. So a clean stop repeats nothing.
"""

from contextlib import suppress
from functools import cache
from typing import Final

import trio

from dep2p.delivery.audience import ReaderLanes
from dep2p.delivery.log import MessageLog
from dep2p.delivery.readers.known import KnownReaders
from dep2p.delivery.receipts import Receipt
from dep2p.delivery.record_entry import MovedEntry
from dep2p.delivery.sender import PeerSender
from dep2p.errors import StoreError
from dep2p.protocols.delivery.addressing import TopicGroupWorkers, TopicMember, address
from dep2p.protocols.delivery.readers.rows import rows_of_topic
from dep2p.protocols.delivery.records import decode_topic_record
from dep2p.types import PeerId

_LOOK_S: Final = 1.0


class JobMoves:
    """It looks at the jobs in memory, once a second while there are any."""

    def __init__(self, log: MessageLog, known: KnownReaders, lanes: ReaderLanes) -> None:
        self._log = log
        self._known = known
        self._lanes = lanes
        self._ended_at_s: dict[PeerSender, float] = {}
        """When this node noticed that a lane's worker does not run."""

    async def run(self) -> None:
        """Serve until cancelled."""
        while True:
            lanes = await self._lanes.busy_job_lanes()
            stranded = [each for each in lanes if self._is_stranded(each)]
            self._ended_at_s = {each: self._ended_at_s.get(each, trio.current_time()) for each in stranded}
            for lane, ended_at_s in self._ended_at_s.items():
                has_reported = lane.idle_at_s > ended_at_s
                if has_reported or (lane.link is None and not self._known.is_up(lane.peer)):
                    with suppress(StoreError):  # the next look tries again
                        await self._move(lane)
            await trio.sleep(_LOOK_S)

    def _running(self, topic: str, key: bytes) -> list[PeerId]:
        known = self._known
        own = TopicMember(known.own, rows_of_topic(known.directory.get(known.own).rows, topic), is_up=True, away_s=0)
        return address([*known.members_of(topic), own], 0).groups.get(key, TopicGroupWorkers()).running

    def _is_stranded(self, lane: PeerSender) -> bool:
        records = (decode_topic_record(each.body) for each in lane.core.unsettled.values())
        topics = {each.group: each.topic for each in records if each.group}
        groups = (self._running(topic, key) for key, topic in topics.items())
        return any(running and lane.peer not in running for running in groups)

    async def _move(self, lane: PeerSender) -> None:
        after = 0
        while page := await lane.read(after):
            after = page[-1].number
            moved: list[Receipt] = []
            for entry in self._append_copies(lane, page):
                with suppress(StoreError):
                    await entry.stored()
                    self._log.stand_ins.moved(entry.original, entry.receipts[0])
                    moved.append(entry.original)
            self._log.release(lane, moved)

    def _append_copies(self, lane: PeerSender, page: list[Receipt]) -> list[MovedEntry]:
        running_of, entries = cache(self._running), list[MovedEntry]()
        for job in page:
            record = decode_topic_record(job.body)
            if record.group and (running := running_of(job.topic, record.group)) and lane.peer not in running:
                target = self._lanes.choose_worker(record.group, running)
                record.run = b"" if self._log.uploads is None else self._log.uploads.run_for([target])
                entries.append(MovedEntry(job, record, target))
                self._log.append_moved(entries[-1])
        return entries
