"""Makes room by the rule of `protocols.delivery.room`, and says which rooms are filling up.

Only these can give way: the messages of a subscriber or an MQTT site, a holder's parcels, which their authors still
have, and a capture's messages that another copy has. The senders of all other messages wait instead.
"""

import math
from collections import Counter
from collections.abc import Callable
from typing import Final

import trio
from msgspec import Struct

from dep2p.node.delivery.absent.backfill import waiting_record
from dep2p.node.delivery.absent.offline_publishes import OfflinePublishes
from dep2p.node.delivery.absent.subscribers import AbsentReaders
from dep2p.node.delivery.base.journal import STORE_RETRY_S
from dep2p.node.delivery.log.message_log import MessageLog
from dep2p.node.delivery.log.outcomes import DROPPED
from dep2p.node.delivery.readers.known import KnownReaders
from dep2p.node.delivery.receipts import DISPENSABLE, Receipt
from dep2p.node.delivery.sending.sender import PeerSender
from dep2p.node.delivery.types import FillingRoom
from dep2p.node.pubsub.logged import mark_of
from dep2p.protocols.delivery.lanes import PARCEL_LANES, PRECAUTION_LANE, ReaderPool
from dep2p.protocols.delivery.outcome_codes import MessageOutcome, OutcomeCode
from dep2p.protocols.delivery.room import FULL_FROM, SMALL_SHARE, WARN_FROM, ReaderBacklog, in_order_of_giving_way
from dep2p.protocols.delivery.states import PATIENCE_S
from dep2p.types import PeerId

_EVICTED: Final = MessageOutcome(
    OutcomeCode.NO_ROOM, "it made room in a full outbox, because its reader is absent and had the largest backlog"
)
_STEP_SHARE: Final = 1 / 64
"""After this part of a room has gone, another backlog may be the largest."""
_RESCAN_BYTES_PER_S: Final = 1 << 20
"""Limits how often the messages that could not give way are read again."""


class _Search(Struct):
    """How far a lane has been searched for messages that can give way."""

    began_s: float
    after: int = 0
    kept_bytes: int = 0


def _oldest_s(lane: PeerSender) -> float:
    first = lane.core.oldest
    return -math.inf if first is None else first.created_s


class Eviction:
    """Drops the messages that give way. ``has_other_copy`` says whether another copy of a capture has a message."""

    def __init__(
        self,
        log: MessageLog,
        known: KnownReaders,
        absent: AbsentReaders,
        offline: OfflinePublishes,
        has_other_copy: Callable[[Receipt], bool],
    ) -> None:
        self._log = log
        self._bounds = log.bounds
        self._known = known
        self._absent = absent
        self._offline = offline
        self._has_other_copy = has_other_copy
        self._searches: dict[str, _Search] = {}

    def _may_go(self, message: Receipt) -> bool:
        if message.flags & DISPENSABLE:
            return True
        waiting = waiting_record(self._log, message)
        if waiting.is_due_at_capture(mark_of(message.peer)):
            return self._has_other_copy(message)
        return waiting.record.sent_to is not None  # otherwise it may name its reader as a critical peer

    async def run(self) -> None:
        """Keep the rooms from filling up, until cancelled."""
        journal = self._log.context.journal
        while True:
            while await self._make_room():
                # The store measures itself at a commit. Going on with an old figure would drop too much.
                while not await journal.commit_all():  # noqa: ASYNC110  (only while the disk fails)
                    await trio.sleep(STORE_RETRY_S)
                await trio.lowlevel.checkpoint()
                self._log.context.admission.admit()
            await self._bounds.until_grown()

    async def _make_room(self) -> bool:
        """Free a part of one full room, and return whether anything has gone."""
        bounds, log = self._bounds, self._log
        excess_bytes = (
            sum(each.backlog_bytes for each in log.lanes_of(ReaderPool.ABSENT)) - bounds.part_bytes * FULL_FROM
        )
        if excess_bytes > 0 and await self._absent.give_way(excess_bytes + bounds.part_bytes * _STEP_SHARE, math.inf):
            return True
        if bounds.held_bytes() > bounds.part_bytes and await self._drop_largest(PARCEL_LANES, 0):
            return True
        if (excess_bytes := bounds.excess_bytes) <= 0:
            self._searches.clear()
            return False
        if not (spare := log.lane(self._known.own, PRECAUTION_LANE)).pins and spare.drop_all(DROPPED):
            self._offline.note_missing()
            return True
        return await self._drop_largest(None, min(excess_bytes, bounds.capacity_bytes * _STEP_SHARE))

    async def _drop_largest(self, numbers: range | None, size_bytes: float) -> bool:
        lanes = (
            each for each in self._log.lanes.values() if each.backlog and (numbers is None or each.lane in numbers)
        )
        backlogs = [
            ReaderBacklog(each, each.backlog_bytes, _oldest_s(each), self._log.may_give_way(each)) for each in lanes
        ]
        if sum(each.size_bytes for each in backlogs if each.may_give_way) <= self._bounds.capacity_bytes * SMALL_SHARE:
            return False  # something else has filled the disk
        for lane, before_s in in_order_of_giving_way(backlogs):
            if lane.lane in PARCEL_LANES:
                has_freed = await self._log.parcels().give_way(lane.peer)
            elif lane.owner is ReaderPool.ABSENT:
                has_freed = await self._absent.give_way(size_bytes, before_s)
            else:
                has_freed = await self._drop_oldest(lane, size_bytes, before_s)
            if has_freed:
                return True
        return False

    async def _drop_oldest(self, lane: PeerSender, size_bytes: float, before_s: float) -> bool:
        now, search = trio.current_time(), self._searches.get(lane.key)
        # Another copy of a capture may have confirmed a message since it was passed over.
        if search is None or now > search.began_s + 1 + search.kept_bytes / _RESCAN_BYTES_PER_S:
            search = self._searches[lane.key] = _Search(now)
        freed_bytes = 0
        while page := await self._log.read_unpinned(lane, search.after):
            for each in page:
                if freed_bytes >= size_bytes or each.created_s >= before_s:
                    return bool(freed_bytes)
                search.after = each.number
                if self._may_go(each):
                    freed_bytes += each.size_bytes
                    self._log.context.counts["messages_gave_way"] += not each.is_spare
                    lane.drop_read(each, _EVICTED)
                else:
                    search.kept_bytes += each.size_bytes
        return bool(freed_bytes)

    # For the operator

    def rooms(self) -> list[FillingRoom]:
        """Return all rooms."""
        bounds, late_s = self._bounds, trio.current_time() - PATIENCE_S
        own, held = Counter[PeerId](), Counter[PeerId]()
        for lane in self._log.listed_lanes():
            if lane.backlog and _oldest_s(lane) <= late_s:
                (held if lane.lane in PARCEL_LANES else own)[lane.peer] += lane.backlog_bytes
        shared_bytes = sum(each.backlog_bytes for each in self._log.lanes_of(ReaderPool.ABSENT))
        shared = Counter(self._absent.shares.backlogs() if shared_bytes > bounds.part_bytes * WARN_FROM else ())
        for member in shared:
            shared[member] = min(shared[member], shared_bytes)  # a share still counts the copies that have expired
        return [
            FillingRoom("outbox", bounds.used_bytes, bounds.capacity_bytes, own.most_common()),
            FillingRoom("shared", shared_bytes, bounds.part_bytes, shared.most_common()),
            FillingRoom("holder", bounds.held_bytes(), bounds.part_bytes, held.most_common()),
        ]
