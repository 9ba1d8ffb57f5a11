"""Lanes: the independent, ordered parts of what a node keeps for one member. Pure.

Each lane has its own numbers, cursor and stream, so a reader that is stuck holds up only its own. Messages that must
stay in order share a lane.
"""

from collections.abc import Iterable, Mapping
from itertools import takewhile
from typing import Final

from dep2p.types import PeerId

MAIN_LANE: Final = 0
"""Messages to handlers, and everything for a member that is not known to have lanes."""
CLIENT_LANE: Final = 1
"""What MQTT clients have published."""
UNASKED_LANE: Final = 2
"""From a leaf to itself: publishes whose readers it could not ask for."""
TOPIC_LANES: Final = range(3, 19)
"""What programs have published, by the member's subscriptions."""
PROGRAM_LANES: Final = range(19, 35)
"""From a node to itself: received messages that wait for its programs, by their subscriptions."""
PARCEL_LANES: Final = range(35, 37)
"""From a hub: what the programs of leaves have published, and what their MQTT clients have."""
LANES_MAX: Final = PARCEL_LANES.stop
SLOW_LANES: Final = range(LANES_MAX, LANES_MAX + 64)
"""Without a link: what one subscription of this node has handled, and a slower one has not."""
LANE_SPAN: Final = 10**10
"""The number in a message's id is its lane times this, plus its number in the lane."""


def lane_key(peer: PeerId, lane: int) -> str:
    """Return the name of a lane in the store."""
    return f"{peer}/{lane}" if lane else peer


def split_key(key: str) -> tuple[PeerId, int]:
    """Undo `lane_key`."""
    peer, slash, lane = key.rpartition("/")
    return (PeerId(peer), int(lane)) if slash and lane.isdecimal() else (PeerId(key), MAIN_LANE)


def prefixes_of(filters: Iterable[str]) -> frozenset[str]:
    """Return the part of each filter before its first wildcard. Of two filters that overlap, one's begins the other's.

    >>> sorted(prefixes_of(["sensors.*.temp", "alarm", ">"]))
    ['', 'alarm.', 'sensors.']
    """
    literal = (takewhile(lambda token: token not in ("*", ">"), each.split(".")) for each in filters)
    return frozenset("".join(f"{token}." for token in tokens) for tokens in literal)


def choose_lane(topic: str, lanes: range, busy: Mapping[str, int], subscribed: frozenset[str]) -> tuple[str, int]:
    """Return the prefix and the lane for a topic.

    ``busy`` has the lanes with waiting messages, by prefix: a topic follows its earlier messages. Otherwise the
    shortest ``subscribed`` prefix decides, which puts all topics of one subscription into the same lane. The first
    lane takes whatever has no other.

    >>> choose_lane("sensors.hall.temp", range(3, 6), {"alarm.": 4}, prefixes_of(["sensors.>", "sensors.hall.*"]))
    ('sensors.', 5)
    """
    candidates = [""]
    for token in topic.split("."):
        candidates.append(f"{candidates[-1]}{token}.")
    for prefix in reversed(candidates):
        if prefix in busy:
            return prefix, busy[prefix]
    prefix = next((each for each in candidates if each in subscribed), "")
    free = next((lane for lane in lanes[1:] if lane not in busy.values()), None)
    return (prefix, free) if prefix and free is not None else ("", lanes[0])
