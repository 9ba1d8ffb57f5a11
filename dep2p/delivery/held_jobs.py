"""The copies of the jobs that MQTT sites have stored, and that no client has acknowledged yet.

A site confirms a job once it is on its disk, which is what a receipt promises. Whoever gave it the job then keeps a
copy in one of the `HELD_JOB_LANES`, from which `JobMoves` takes it if the site is lost. Invariant: such a lane only
asks about jobs and never brings one, so a copy that is repeated or dropped neither repeats nor loses a job.
"""

from collections.abc import Sequence
from typing import Final

import trio
from msgspec import structs

from dep2p.delivery.audience import ReaderLanes
from dep2p.delivery.log import MessageLog
from dep2p.delivery.readers.known import KnownReaders
from dep2p.delivery.receipts import Receipt
from dep2p.delivery.record_entry import MovedEntry
from dep2p.delivery.sender import PeerSender
from dep2p.protocols.delivery.job_rules import SITE_GONE_S
from dep2p.protocols.delivery.readers.rows import is_share_key
from dep2p.protocols.delivery.records import TopicRecord, decode_topic_record
from dep2p.types import PeerId

_TTL_S: Final = 1.5 * SITE_GONE_S
"""A copy outlasts the wait for its site, so that a loss is reported."""


class HeldJobs:
    """It keeps copies only while the log has spare room."""

    def __init__(self, log: MessageLog, known: KnownReaders, lanes: ReaderLanes) -> None:
        self._log = log
        self._known = known
        self._lanes = lanes

    def keep_confirmed(self, lane: PeerSender, jobs: Sequence[Receipt]) -> None:
        """Keep those of a lane's confirmed jobs that were for shared subscriptions.

        Those of this node's own site never move, but they count when a worker is chosen.
        """
        for job in jobs:
            record = decode_topic_record(job.body)
            if record.group and is_share_key(record.group) and self._is_worth_a_link(lane.peer, record):
                self.keep(lane.peer, record, trio.current_time() - job.created_s)

    def _is_worth_a_link(self, site: PeerId, record: TopicRecord) -> bool:
        """A leaf does not dial the only site of a shared subscription, to which its hub has brought the job."""
        if not self._log.context.gate.topology.is_leaf:
            return True
        directory = self._known.directory
        others = (peer for peer in directory.of_topic(record.topic) if peer != site)
        return any(record.group in directory.get(peer).group_keys for peer in others)

    def keep(self, site: PeerId, record: TopicRecord, age_s: float = 0.0) -> None:
        """Keep a job that a site has stored."""
        assert record.group
        log, topic = self._log, record.topic
        lane = self._lanes.held_lane(self._lanes.job_lane(site, record.group))
        has_room = log.bounds.has_spare_room and not log.bounds.is_full(lane, topic, len(record.data), _TTL_S)
        if has_room and log.context.nursery is not None:
            job = Receipt(b"", 0, b"", trio.current_time() - age_s, ttl_s=_TTL_S, peer=site, name=topic, topic=topic)
            log.append_moved(MovedEntry(job, structs.replace(record, run=b""), lane))
