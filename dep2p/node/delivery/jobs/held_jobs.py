"""Keeps a spare copy of each job at an MQTT site until a client acknowledges it, in case that site is lost.

A site confirms a job once the job is on its disk, which is what a receipt promises. The sender then keeps a copy in one
of the `HELD_JOB_LANES`, and `JobMoves` reassigns that copy if the site is lost. A node that stops offers its copies to
another site of the same subscription, which keeps them in its place.

Invariant: these lanes only ask a site whether a job is finished, and never deliver a job to a client. So resending or
dropping a copy neither repeats nor loses a job.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import trio
from msgspec import structs

from dep2p.errors import StoreError
from dep2p.node.delivery.lane_choice.reader_lanes import ReaderLanes
from dep2p.node.delivery.log.losses import logger
from dep2p.node.delivery.log.message_log import MessageLog
from dep2p.node.delivery.log.record_entry import MovedEntry
from dep2p.node.delivery.readers.known import KnownReaders
from dep2p.node.delivery.receipts import Receipt
from dep2p.node.delivery.sending.sender import PeerSender
from dep2p.protocols.delivery.job_rules import SITE_GONE_S
from dep2p.protocols.delivery.lanes import HELD_JOB_LANES
from dep2p.protocols.delivery.outcome_codes import OutcomeCode
from dep2p.protocols.delivery.readers.rows import is_share_key
from dep2p.protocols.delivery.records import TopicRecord, decode_topic_record
from dep2p.types import PeerId

_TTL_S: Final = 1.5 * SITE_GONE_S
"""The time to live of a job's spare copy. It outlasts the wait for a missing site, so that a loss is reported."""

_TAKEN_OVER: Final = OutcomeCode.TAKEN_OVER, OutcomeCode.PASSED_ON


class HeldJobs:
    """Keeps spare copies of jobs for shared subscriptions, as long as the log has spare room."""

    def __init__(self, log: MessageLog, known: KnownReaders, lanes: ReaderLanes) -> None:
        self._log = log
        self._known = known
        self._lanes = lanes

    def keep_confirmed(self, lane: PeerSender, jobs: Sequence[Receipt]) -> None:
        """Keep a spare copy of each confirmed job that was for a shared subscription.

        Jobs at this node's own site never move, but their copies count as load when a worker is chosen.
        """
        for job in jobs:
            record = decode_topic_record(job.body)
            if record.group and is_share_key(record.group) and self._is_worth_a_link(lane.peer, record):
                self.keep(lane.peer, record, trio.current_time() - job.created_s)

    def _is_worth_a_link(self, site: PeerId, record: TopicRecord) -> bool:
        """Whether to keep a spare copy of a job, which costs a link to ``site`` to learn when the job is finished.

        A full member always does. A leaf does so only if the job could move to another site.
        """
        if not self._log.context.gate.topology.is_leaf:
            return True
        directory = self._known.directory
        others = (peer for peer in directory.of_topic(record.topic) if peer != site)
        return any(record.group in directory.get(peer).group_keys for peer in others)

    def keep(self, site: PeerId, record: TopicRecord, age_s: float = 0.0) -> bool:
        """Keep a spare copy of a job that ``site`` has stored. Returns False if the outbox is full or has stopped."""
        assert record.group
        log, topic = self._log, record.topic
        lane = self._lanes.held_lane(self._lanes.job_lane(site, record.group))
        has_room = log.bounds.has_spare_room and not log.bounds.is_full(lane, topic, len(record.data), _TTL_S)
        if not has_room or log.context.nursery is None:
            return False
        job = Receipt(b"", 0, b"", trio.current_time() - age_s, ttl_s=_TTL_S, peer=site, name=topic, topic=topic)
        log.appender.append_moved(MovedEntry(job, structs.replace(record, run=b"", stored_at=""), lane))
        return True

    async def hand_over(self) -> None:
        """At shutdown, ask other MQTT sites to take over the spare copies of jobs. Log a warning if any remain."""
        lanes = [
            each for each in self._log.lanes.values() if each.lane in HELD_JOB_LANES and each.peer != self._known.own
        ]
        try:
            for lane in lanes:
                after = 0
                with suppress(StoreError):
                    await lane.until_stored(lane.core.next_number)
                    while page := await lane.read(after):
                        after = page[-1].number
                        await self._offer(lane, page)
        finally:
            if left := sum(each.backlog for each in lanes):
                logger.warning(
                    "this node stops with the only spare copies of %d unfinished messages of shared subscriptions: "
                    "if their site fails, they wait until it or this node is back",
                    left,
                )

    async def _offer(self, lane: PeerSender, jobs: list[Receipt]) -> None:
        offers = [entry for job in jobs if (entry := self._append_offer(job)) is not None]
        try:
            for each in offers:
                await each.stored()
                await each.receipts[0].until_ended()
        finally:
            self._log.outcomes.release(lane, [each.original for each in offers if each.receipts[0].code in _TAKEN_OVER])
            for each in offers:
                self._log.outcomes.release(each.lanes()[0], list(each.receipts))

    def _append_offer(self, job: Receipt) -> MovedEntry | None:
        record = decode_topic_record(job.body)
        assert record.group
        for site in self._known.members_of(job.topic):
            is_worker = any(row.is_worker and row.group_key == record.group for row in site.rows)
            if is_worker and site.is_up and site.peer != job.peer:
                lane = self._lanes.held_lane(self._lanes.job_lane(site.peer, record.group))
                self._log.appender.append_moved(
                    entry := MovedEntry(job, structs.replace(record, stored_at=job.peer), lane)
                )
                return entry
        return None
