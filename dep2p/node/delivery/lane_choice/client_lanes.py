"""Lets an MQTT client's message, such as an alarm, overtake the backlog of other clients by using another lane.

Invariant: all waiting messages of a client for one member's sessions and programs are in one lane, because a client
changes its lane only when it has none there. A topic also stays in its lane unless that would break its client's order,
since each run of `mosquitto_pub` is a new client. A congested (*jammed*) or overtaking lane commits the hashes of its
clients and topics with its messages.
"""

from collections.abc import Iterable
from typing import Final

import trio
from msgspec import msgpack

from dep2p.gossipsub.chained_headers import decoded_chained_headers
from dep2p.gossipsub.headers import MessageHeaders, OwnHeader
from dep2p.node.delivery.log.message_log import MessageLog
from dep2p.node.delivery.sending.sender import PeerSender
from dep2p.protocols.delivery.lanes import CLIENT_LANE, CLIENT_LANES, PASSING_LANES
from dep2p.protocols.delivery.readers.directory import ReaderDirectory
from dep2p.protocols.delivery.readers.rows import ReaderKind, rows_of_topic
from dep2p.protocols.delivery.records import CopyPurpose, decode_topic_record
from dep2p.protocols.delivery.sender_keys import KEYS, SENDERS_NOTE, LaneSenders, SenderKeys, StoredSenders, key_of
from dep2p.types import PeerId

_JAM_S: Final = 2.0
"""A lane within `_BURST_BYTES` counts as congested only if its oldest message is older than this."""
_JAM_ITEMS: Final = 64
_JAM_BYTES: Final = 262_144
_BURST_BYTES: Final = 2 << 20
"""A lane with more counts as congested at once, because a message that joins it can never change its lane.

A client can queue minutes of a thin link's transfer within `_JAM_S`.
"""
_ITEMS_PER_CLIENT: Final = 4
"""A lane of small messages counts as congested only if it has more than this many pending messages per MQTT client.

So sensors that report at about the same rate stay in one lane.
"""


def sender_keys(topic: str, headers: MessageHeaders) -> SenderKeys:
    """Return the hashes of the client and the topic of an MQTT message or will."""
    will_id = headers.own.get(OwnHeader.MQTT_WILL)
    client = will_id % KEYS if isinstance(will_id, int) else key_of(str(headers.own.get(OwnHeader.MQTT_CLIENT)))
    return SenderKeys(client, key_of(topic))


class ClientLanes:
    """Chooses the lanes of MQTT messages. A client without waiting messages takes the first lane that is not
    congested."""

    def __init__(self, log: MessageLog, directory: ReaderDirectory) -> None:
        self._log = log
        self._context = log.context
        self._directory = directory
        self._senders: dict[str, LaneSenders] = {}
        """The clients and topics that have messages in each lane, by the lane's key."""
        self._passing: dict[PeerId, list[PeerSender]] = {}

    def restore(self) -> None:
        """Load which clients and topics have messages waiting in each lane after a restart."""
        for lane in [each for each in self._log.lanes.values() if each.lane in CLIENT_LANES]:
            if not lane.backlog:
                self._context.note(SENDERS_NOTE + lane.key, None)
                continue
            self._senders[lane.key] = self._restored(lane)
            if lane.lane in PASSING_LANES:
                self._passing.setdefault(lane.peer, []).append(lane)

    def _restored(self, lane: PeerSender) -> LaneSenders:
        last = lane.core.next_number - 1
        if (stored := self._context.notes.get(SENDERS_NOTE + lane.key)) is not None:
            return LaneSenders.restored(msgpack.decode(stored, type=StoredSenders), last)
        senders = LaneSenders(unknown_until=last if lane.tail.items else 0)
        for each in lane.core.unsettled.values():
            if (record := decode_topic_record(each.body)).purpose is not CopyPurpose.ONLY_CAPTURES:
                senders.add(sender_keys(each.topic, decoded_chained_headers(record.headers)), each.number)
        return senders

    def choose(self, peer: PeerId, topic: str, keys: SenderKeys) -> PeerSender:
        """Choose the lane to ``peer`` for an MQTT client's new message; ``keys`` has the hashes of client and topic.

        The message follows the pending messages of its client, or else of its topic. Without any, it may take another
        lane to overtake a backlog.
        """
        usual = self._log.lane(peer, CLIENT_LANE)
        if peer not in self._passing and not self._is_jammed(usual):
            return usual
        if passing := [each for each in self._passing.pop(peer, ()) if each.backlog]:
            self._passing[peer] = passing
        waiting = {lane: self._senders_of(lane) for lane in (*passing, usual) if lane.backlog}
        for lane, senders in waiting.items():
            if max(senders.clients.get(keys.client, 0), senders.unknown_until) > lane.core.settled:
                return lane
        for lane, senders in waiting.items():
            if senders.topics.get(keys.topic, 0) > lane.core.settled:
                return lane
        if not self._may_pass(peer, topic):
            return usual
        lanes = (self._log.lane(peer, number) for number in CLIENT_LANES)
        return next((each for each in lanes if not self._is_jammed(each)), usual)

    def _may_pass(self, peer: PeerId, topic: str) -> bool:
        """Whether an MQTT message on ``topic`` may use another lane to overtake the backlog for ``peer``.

        The peer must be another member, with a program or MQTT session that reads the topic. The outbox also needs
        spare room, because a capture gets a second copy in the original order.
        """
        listing = self._directory.get(peer)
        if peer == self._context.gate.rights.own or not self._log.bounds.has_spare_room:
            return False
        return any(row.kind in (ReaderKind.PROGRAM, ReaderKind.SESSIONS) for row in rows_of_topic(listing.rows, topic))

    def _is_jammed(self, lane: PeerSender) -> bool:
        size_bytes = lane.backlog_bytes
        if size_bytes > _BURST_BYTES:
            return True
        is_large = size_bytes > _JAM_BYTES
        if not is_large and lane.backlog < _JAM_ITEMS:
            return False
        first = lane.core.oldest
        is_old = bool(lane.tail.items) if first is None else trio.current_time() - first.created_s > _JAM_S
        return is_old and (is_large or lane.backlog > _ITEMS_PER_CLIENT * len(self._senders_of(lane).clients))

    def _senders_of(self, lane: PeerSender) -> LaneSenders:
        if lane.key not in self._senders:
            self._senders[lane.key] = LaneSenders()
        return self._senders[lane.key]

    def note(self, lane: PeerSender, all_keys: Iterable[SenderKeys], count: int = 1) -> None:
        """Record the clients and topics of ``count`` messages that are about to get the lane's next numbers."""
        if not lane.backlog:
            self._senders.pop(lane.key, None)
        senders, is_passing = self._senders_of(lane), lane.lane != CLIENT_LANE
        must_store = is_passing or bool(lane.tail.items) or self._is_jammed(lane)
        for keys in all_keys:
            senders.add(keys, lane.core.next_number + count - 1)
            if must_store and senders.store(keys):
                self._context.note(SENDERS_NOTE + lane.key, msgpack.encode(senders.stored))
        if not must_store:
            senders.stored = None
            self._context.note(SENDERS_NOTE + lane.key, None)
        elif is_passing and lane not in self._passing.setdefault(lane.peer, []):
            self._passing[lane.peer].append(lane)

    def note_backfill(self, lane: PeerSender) -> None:
        """Keep every client from overtaking the messages now in a lane, because the clients of backfilled ones are
        unknown."""
        if lane.lane == CLIENT_LANE:
            senders = self._senders_of(lane)
            senders.unknown_until, senders.stored = lane.core.next_number - 1, None
            self._context.note(SENDERS_NOTE + lane.key, None)
