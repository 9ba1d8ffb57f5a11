"""Hands the messages for a replaced member's programs and MQTT sessions to its successor, once that subscribes.

Invariant: the successor has been given every such message that matches a reader in `_Estate.served`, because a reader
is added there together with the plan of its backfill. Only those messages may leave the old member's lanes without a
reported loss. Until the successor subscribes to a topic, its new messages also go into those lanes.
"""

import math
from collections.abc import Callable
from enum import Enum, auto
from typing import Final

from msgspec import Struct, msgpack

from dep2p.node.delivery.absent.backfill import Backfill
from dep2p.node.delivery.lane_choice.reader_lanes import ReaderLanes
from dep2p.node.delivery.log.message_log import MessageLog
from dep2p.node.delivery.readers.known import KnownReaders
from dep2p.node.delivery.sending.sender import PeerSender
from dep2p.node.delivery.types import TTL_MAX_S
from dep2p.protocols.delivery.lanes import CLIENT_LANES, is_of_subscribers
from dep2p.protocols.delivery.late_readers import InheritingReaders
from dep2p.protocols.delivery.readers.directory import MemberReaders
from dep2p.protocols.delivery.readers.rows import ReaderKind, ReaderRow, RowState, rows_of_topic
from dep2p.protocols.delivery.records import CopyPurpose, TopicRecord
from dep2p.types import PeerId

_NOTE: Final = "estates"


class HeirClaim(Enum):
    """The state of a replaced member's pending message with respect to that member's successor.

    ``NONE``: the message is not for the successor's subscriptions. ``AWAITED``: the successor has yet to subscribe to
    its topic. ``GIVEN``: a backfill to the successor has been planned.
    """

    NONE = auto()
    AWAITED = auto()
    GIVEN = auto()


class _Estate(Struct, array_like=True):
    rows: tuple[ReaderRow, ...]
    """The subscriptions and MQTT sessions that the replaced member had declared."""
    served: tuple[ReaderRow, ...] = ()
    replaced_s: float = -math.inf
    """When this node learnt of the replacement, on the `AgeClock`. New messages are kept as if the member had gone
    offline then."""
    open_until_s: float = math.inf
    """When to stop keeping new messages for the replaced member.

    It is set when the successor appears, and gives the successor a grace period in which to subscribe.
    """


def _subscribing(rows: tuple[ReaderRow, ...]) -> tuple[ReaderRow, ...]:
    kinds = ReaderKind.PROGRAM, ReaderKind.SESSIONS
    return tuple(each.in_state(RowState.OPEN) for each in rows if each.kind in kinds)


class MemberReplacement:
    """Plans the backfills from replaced members to their successors. `CaptureReplacement` deletes the originals.

    ``first_seqno`` returns the seqno from which `OfflinePublishes` already backfills new readers, or None.
    """

    def __init__(
        self,
        log: MessageLog,
        known: KnownReaders,
        lanes: ReaderLanes,
        backfill: Backfill,
        first_seqno: Callable[[], bytes | None],
    ) -> None:
        self._log = log
        self._known = known
        self._lanes = lanes
        self._backfill = backfill
        self._first_seqno = first_seqno
        self._estates: dict[PeerId, _Estate] = {}

    def restore(self) -> None:
        """Load the replaced members for which messages wait."""
        self._estates = msgpack.decode(self._log.context.notes.get(_NOTE, b"\x80"), type=dict[PeerId, _Estate])

    def _waiting_for(self, member: PeerId) -> list[PeerSender]:
        return [each for each in self._log.lanes_of(member) if each.backlog and is_of_subscribers(each.lane)]

    def on_listing(self, member: PeerId, old: MemberReaders, new: MemberReaders) -> list[PeerId]:
        """Start backfills if a change in the directory shows that ``member`` was replaced, or succeeds another member.

        Returns the replaced members whose pending messages are affected.
        """
        concerned: list[PeerId] = []
        if new.lineage.is_replaced and (not old.lineage.is_replaced or self._waiting_for(member)):
            self._open_estate(member, old)
            concerned.append(member)
        for replaced in map(PeerId, new.lineage.predecessors):
            if new.table.version and (replaced in self._estates or self._waiting_for(replaced)):
                self._bequeath(replaced, member, _subscribing(new.rows))
                concerned.append(replaced)
        if concerned:
            self._save()
        return concerned

    def _save(self) -> None:
        self._estates = {
            peer: each for peer, each in self._estates.items() if self.is_open(peer) or self._waiting_for(peer)
        }
        self._log.context.note(_NOTE, msgpack.encode(self._estates) if self._estates else None)

    def _estate_of(self, member: PeerId, listing: MemberReaders) -> _Estate:
        now_s = self._log.context.ages.now_s()
        return self._estates.setdefault(member, _Estate(_subscribing(listing.table.rows), replaced_s=now_s))

    def _open_estate(self, member: PeerId, listing: MemberReaders) -> None:
        """Start tracking a replaced member, and copy its pending messages to the successors that are already known.

        A node that was disconnected may learn of a successor before it learns of the replacement.
        """
        self._estate_of(member, listing)
        for successor in self.successors_of(member):
            self._bequeath(member, successor, _subscribing(self._known.directory.get(successor).rows))

    def successors_of(self, member: PeerId) -> list[PeerId]:
        """Return the members that have replaced ``member``, and have declared readers."""
        listings = self._known.directory.members.items()
        return [peer for peer, each in listings if member in each.lineage.predecessors and each.rows]

    def _bequeath(self, replaced: PeerId, successor: PeerId, rows: tuple[ReaderRow, ...]) -> None:
        estate, context = self._estate_of(replaced, self._known.directory.get(replaced)), self._log.context
        patience_s = context.limits.pubsub_absent_subscriber_s
        estate.open_until_s = min(estate.open_until_s, context.ages.now_s() + patience_s)
        fresh = tuple(each for each in rows if each not in estate.served)
        for target, selection in self._lanes.of_rows(successor, fresh):
            rule = InheritingReaders(selection, estate.rows, estate.served, self._first_seqno())
            for source in self._waiting_for(replaced):
                if (source.lane in CLIENT_LANES) == (target.lane in CLIENT_LANES):
                    self._backfill.plan(source, target, rule)
        estate.served += fresh

    def is_open(self, member: PeerId, patience_s: float = TTL_MAX_S) -> bool:
        """Whether new messages are still kept for a replaced member, for its successor to get when it subscribes.

        ``patience_s`` is how long such messages wait for an offline subscriber, counted from the replacement.
        """
        estate = self._estates.get(member)
        if estate is None or set(estate.rows).issubset(estate.served):
            return False
        return self._log.context.ages.now_s() < min(estate.replaced_s + patience_s, estate.open_until_s)

    def awaiting(self, topic: str, patience_s: float) -> list[PeerId]:
        """Return the replaced members for which a topic's new messages are kept, since their successors have not
        subscribed to it yet."""
        return [
            member
            for member, estate in self._estates.items()
            if rows_of_topic(estate.rows, topic)
            and not rows_of_topic(estate.served, topic)
            and self.is_open(member, min(patience_s, TTL_MAX_S))
        ]

    def give_up(self, member: PeerId | None) -> None:
        """Stop keeping new messages for a replaced member; with None, for all replaced members."""
        for each, estate in self._estates.items():
            if member in (None, each):
                estate.open_until_s = -math.inf
        self._save()

    def claim(self, member: PeerId, record: TopicRecord) -> HeirClaim:
        """Return whether a replaced member's pending message is owed to its successor, or already passed on."""
        estate = self._estates.get(member)
        if estate is None or record.purpose is CopyPurpose.ONLY_CAPTURES:
            return HeirClaim.NONE
        if not rows_of_topic(estate.rows, record.topic):
            return HeirClaim.NONE
        return HeirClaim.GIVEN if rows_of_topic(estate.served, record.topic) else HeirClaim.AWAITED
