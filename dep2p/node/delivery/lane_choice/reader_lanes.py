"""Chooses the lane in which a publish waits for a reader, and the worker that gets a job."""

from collections.abc import Iterator, Sequence

import trio

from dep2p.base.flag import Flag
from dep2p.node.delivery.lane_choice.client_lanes import ClientLanes
from dep2p.node.delivery.log.message_log import MessageLog
from dep2p.node.delivery.readers.known import KnownReaders
from dep2p.node.delivery.sending.sender import PeerSender
from dep2p.protocols.delivery.lanes import ALL_JOB_LANES, CLIENT_LANE, HELD_JOB_LANES, JOB_LANES, TOPIC_LANES
from dep2p.protocols.delivery.late_readers import RowSelection
from dep2p.protocols.delivery.readers.rows import ReaderRow, is_share_key
from dep2p.types import PeerId


class ReaderLanes:
    """Chooses the lanes of programs' publishes and of jobs. `clients` does that for MQTT clients' messages."""

    def __init__(self, log: MessageLog, known: KnownReaders) -> None:
        self.clients: ClientLanes = ClientLanes(log, known.directory)
        self._log = log
        self._directory = known.directory
        self._job_lanes: dict[PeerSender, None] = {}
        self._has_jobs = Flag(trio.Event)

    def lane(self, peer: PeerId, topic: str) -> PeerSender:
        """Return a reader's lane for what a program publishes."""
        return self._log.lane_of_topic(peer, topic, TOPIC_LANES, self._directory.get(peer).lane_prefixes)

    def follow(self, peer: PeerId, first: str, topics: Sequence[str]) -> bool:
        """Whether all ``topics`` would go into the lane in which a message of the topic ``first`` waits."""
        return self._log.takes_topics(self.lane(peer, first), topics, TOPIC_LANES)

    def of_rows(self, peer: PeerId, rows: tuple[ReaderRow, ...]) -> Iterator[tuple[PeerSender, RowSelection]]:
        """Yield each lane that these readers of a member use, with the readers that it serves.

        The caller must fill a lane before it asks for the next, because an empty lane counts as free.
        """
        if rows:
            yield self._log.lane(peer, CLIENT_LANE), RowSelection(rows)
        done: tuple[ReaderRow, ...] = ()
        while rest := [each for each in rows if each not in done]:
            lane = self.lane(peer, rest[0].filter)
            prefixes = self._log.prefixes_in(lane)
            its = (rest[0], *(each for each in rest[1:] if f"{each.filter}.".startswith(prefixes)))
            yield lane, RowSelection(its, done)
            done += its

    # Groups

    def restore(self) -> None:
        """After a restart, watch the lanes that may still hold jobs."""
        self._job_lanes |= {each: None for each in self._log.lanes.values() if each.lane in ALL_JOB_LANES}

    def job_lane(self, peer: PeerId, group_key: bytes) -> PeerSender:
        """Return the lane for a group's jobs at one member. Jobs are unordered, so the lane may change, and groups
        share one if there are too many."""
        keys = self._directory.get(peer).group_keys
        return self._watched(peer, JOB_LANES[keys.index(group_key) % len(JOB_LANES) if group_key in keys else 0])

    def held_lane(self, job_lane: PeerSender) -> PeerSender:
        """Return the lane for copies of the jobs that a site has stored."""
        return self._watched(job_lane.peer, HELD_JOB_LANES[JOB_LANES.index(job_lane.lane)])

    def _watched(self, peer: PeerId, number: int) -> PeerSender:
        lane = self._log.lane(peer, number)
        self._job_lanes[lane] = None
        self._has_jobs.set()
        return lane

    def choose_worker(self, group_key: bytes, workers: Sequence[PeerId]) -> PeerSender:
        """Return the lane of the worker with the fewest unconfirmed jobs. Ties are broken at random."""
        lanes = [self.job_lane(peer, group_key) for peer in workers]
        loads = [self._unfinished(each, group_key) for each in lanes]
        fewest = min(loads)
        equals = [each for each, load in zip(lanes, loads, strict=True) if load == fewest]
        return equals[int(self._log.context.rng.random() * len(equals))]

    def _unfinished(self, lane: PeerSender, group_key: bytes) -> int:
        return lane.backlog + (self.held_lane(lane).backlog if is_share_key(group_key) else 0)

    async def busy_job_lanes(self) -> list[PeerSender]:
        """Wait until some lanes have jobs, and return them."""
        while True:
            self._job_lanes = {each: None for each in self._job_lanes if each.backlog}
            if self._job_lanes:
                return list(self._job_lanes)
            self._has_jobs.clear()
            await self._has_jobs.wait()
