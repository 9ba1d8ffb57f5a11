"""Recognises the reliable messages that a broker's sessions have had already.

A message can come twice in three ways, and each has its own memory:

1. Its lane repeats it, until the node's programs have handled it too. `_by_lanes` has its id.
2. Gossip carries it as well, if its author has learnt of this reader only afterwards. Whichever copy comes first is
   delivered, and `_by_gossip` has the ids of those of gossip.
3. Its lane repeats it after a restart of this node. The broker's stored `LanePlaces` have its place.

A *place* says where a message stands. Suppose that a leaf publishes its message 7, and a hub brings that in its parcel
3. The place in the link is then (the hub's lane, its epoch, parcel 3). The *lasting* place is (the leaf's lane, its
run, 7), and stays the same if another hub brings the message. A message that comes directly may have only the first.

Invariant: a copy is skipped only if the sessions have had the other, or if it was refused. That this node has seen it
proves nothing, since the broker may have ignored it. Ids are kept in memory, so a restart between two copies repeats
the message, and loses nothing.
"""

from collections import OrderedDict
from typing import Final

from cachetools import FIFOCache

from dep2p.daemon.mqtt.shared_jobs import BACKLOG_FULL
from dep2p.gossipsub.headers import OwnHeader
from dep2p.node.delivery.arrival import Arrival
from dep2p.protocols.delivery.lanes import PARCEL_LANES
from dep2p.protocols.delivery.outcome_codes import MessageOutcome
from dep2p.protocols.delivery.receiver import ReceiveWindow
from dep2p.protocols.delivery.records import RECORDS_MAX
from dep2p.protocols.mqtt.lane_places import LanePlace, LanePlaces

_RECENT_MAX: Final = 32_768
"""How many ids each memory keeps."""


def _place_in_link(arrival: Arrival) -> LanePlace:
    """Return a message's place in the link that has brought it. The number rises with each message of its author."""
    source = arrival.source
    assert source.window is not None
    if arrival.place is not None and source.lane in PARCEL_LANES:  # a hub's parcel has one number for many messages
        leaf_lane, _run, _number = arrival.place
        return f"{leaf_lane}/{source.peer}", source.window.epoch, arrival.number * RECORDS_MAX + arrival.index
    return source.key, source.window.epoch, arrival.number


def _lasting_place(arrival: Arrival) -> LanePlace:
    """Return the place that a message keeps in every repeat: that in its leaf's run, if it has one."""
    return arrival.place or _place_in_link(arrival)


def _is_in(places: LanePlaces, arrival: Arrival) -> bool:
    is_in_span = arrival.place is not None and places.is_in_span(*arrival.place)
    return is_in_span or places.has_passed(*_place_in_link(arrival))


class TakenMessages:
    """What one broker has taken from lanes and from gossip, and which of that a full session has refused."""

    def __init__(self, places: LanePlaces, restored_places: LanePlaces) -> None:
        self._places = places
        self._restored_places = restored_places
        self._by_lanes: OrderedDict[bytes, MessageOutcome | None] = OrderedDict()
        """By id, the refusal that a repeat must report again; None if the message was accepted."""
        self._by_gossip: FIFOCache[bytes, MessageOutcome | None] = FIFOCache(_RECENT_MAX)
        """The same for the messages that gossip has brought. A program's moves to `_by_lanes` with its second copy."""
        self._refused_at: FIFOCache[bytes, LanePlace] = FIFOCache(_RECENT_MAX)
        """The place of each refused message. At another place it is an operator's replay, and so is new."""
        self._unwanted: dict[str, tuple[ReceiveWindow, int]] = {}
        """For each link, its window, and the number of the last message that no session wanted."""

    # Questions

    def was_taken(self, arrival: Arrival) -> bool:
        """Whether the sessions have taken the message at this place."""
        return _is_in(self._places, arrival)

    def came_before(self, arrival: Arrival) -> bool:
        """Whether a lane has brought a program's message before, in this run of the node or in an earlier one."""
        return _is_in(self._restored_places, arrival) or arrival.message.id in self._by_lanes

    def came_by_lane(self, message_id: bytes) -> bool:
        """Whether the broker has taken or refused a lane's copy of a message, so that gossip's copy is a repeat."""
        return message_id in self._by_lanes

    # Taking

    def record_if_new_from_client(self, arrival: Arrival, *, is_stored: bool) -> bool:
        """Record an MQTT client's message, and return whether it is new. ``is_stored``: a session stores it."""
        is_new_in_lane = self._advance(arrival, is_stored=is_stored)
        if OwnHeader.LOGGED_FOR not in arrival.message.headers.own:  # gossip does not carry it
            return is_new_in_lane
        self.remember(arrival.message.id, None)
        return is_new_in_lane and arrival.message.id not in self._by_gossip

    def record_if_new_job(self, arrival: Arrival) -> bool:
        """Record a job of a shared subscription, and return whether it is new. A repeat gets its earlier refusal."""
        if self._advance(arrival, is_stored=True):
            return True
        if self._places.was_refused(*_lasting_place(arrival)):  # the first answer has not reached its author
            arrival.refusal = BACKLOG_FULL
        return False

    def record_if_new_from_program(self, arrival: Arrival, *, is_stored: bool) -> bool:
        """Record a program's message, and return whether it is new. A repeat gets its earlier refusal.

        After a new one is delivered, call `note_delivered`. Its lane also repeats what no session has wanted yet, so
        the current places cannot tell a repeat, as they do for a client. Ids do, and the restored places for an earlier
        run.
        """
        message_id = arrival.message.id
        if message_id in self._by_gossip:  # record it as its lane's, so that the checks below find a repeat
            arrival.refusal = self._by_gossip.pop(message_id)
            self.remember(message_id, arrival.refusal)
            if arrival.refusal:
                self.refuse(arrival)
            self.note_delivered(arrival, is_stored=is_stored)
        if _is_in(self._restored_places, arrival):
            self.remember(message_id, None)  # another link may bring it too
            if self._restored_places.was_refused(*_lasting_place(arrival)):
                self.refuse(arrival)
            return False
        if message_id in self._refused_at and self._refused_at[message_id] != _lasting_place(arrival):  # a replay
            del self._refused_at[message_id]
            self._by_lanes.pop(message_id, None)
        if message_id in self._by_lanes:
            arrival.refusal = self._by_lanes[message_id]
            return False
        self.remember(message_id, None)
        return True

    def _advance(self, arrival: Arrival, *, is_stored: bool) -> bool:
        """Return whether a message is new, in a lane of which the broker takes all in order."""
        is_new = self._places.advance(*_place_in_link(arrival), is_stored=is_stored)
        if not is_new or arrival.place is None:
            return is_new
        # After a crash, the same link may repeat several runs of a leaf, or another link its last run.
        leaf_lane, run, number = arrival.place
        return self._places.advance(f"{leaf_lane}/run", run, number, is_stored=is_stored)

    # What became of a message

    def note_delivered(self, arrival: Arrival, *, is_stored: bool) -> None:
        """Commit the place of a program's message together with its deliveries.

        The link's place stays behind while an earlier, unwanted message is unconfirmed. That one may come again, when
        a session wants it, and must not be taken for a repeat.
        """
        if arrival.place is not None:
            self._places.extend_span(*arrival.place, is_stored=is_stored)
        window, number = self._unwanted.get(arrival.source.key, (None, 0))
        if window is None or window is not arrival.source.window or number <= window.floor:
            self._places.advance(*_place_in_link(arrival), is_stored=is_stored)

    def count_as_new_if_repeated(self, arrival: Arrival) -> None:
        """Let a message that no session wants now count as new if its lane repeats it. See `note_delivered`."""
        if (window := arrival.source.window) is not None:
            before, number = self._unwanted.get(arrival.source.key, (None, 0))
            self._unwanted[arrival.source.key] = window, max(arrival.number, number if before is window else 0)

    def note_gossiped(self, message_id: bytes, *, was_dropped: bool) -> None:
        """Record that gossip has brought a message before its lane. ``was_dropped``: a session had no room for it."""
        self._by_gossip[message_id] = BACKLOG_FULL if was_dropped else None

    def refuse(self, arrival: Arrival) -> None:
        """Record that a session had no room for a program's message, so that its receipt fails."""
        message_id = arrival.message.id
        arrival.refusal = self._by_lanes[message_id] = BACKLOG_FULL
        self._refused_at[message_id] = _lasting_place(arrival)
        self.store_refusal(arrival)

    def store_refusal(self, arrival: Arrival) -> None:
        """Commit a message's refusal together with its other deliveries."""
        self._places.refuse(*_lasting_place(arrival))

    def remember(self, message_id: bytes, refusal: MessageOutcome | None) -> None:
        """Skip a message if it comes again, and answer it with ``refusal``. An earlier answer stays."""
        self._by_lanes.setdefault(message_id, refusal)
        if len(self._by_lanes) > _RECENT_MAX:
            self._by_lanes.popitem(last=False)
