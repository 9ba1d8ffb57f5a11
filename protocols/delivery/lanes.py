"""Lanes: the independent, ordered parts of what a node keeps for one member. Pure.

Each lane has its own numbers, cursor and stream, so a reader that is stuck holds up only its own. Messages that must
stay in order share a lane.
"""

from collections.abc import Iterable, Mapping
from itertools import takewhile
from typing import Final

from msgspec import Struct

from dep2p.types import PeerId

MAIN_LANE: Final = 0
"""Messages to handlers and queues."""
CLIENT_LANE: Final = 1
"""What MQTT clients have published."""
UNASKED_LANE: Final = 2
"""Without a link: what a node has accepted while it could not know the readers."""
TOPIC_LANES: Final = range(3, 19)
"""What programs have published, by the member's subscriptions."""
PROGRAM_LANES: Final = range(19, 35)
"""From a node to itself: received messages that wait for its programs, by their subscriptions."""
PARCEL_LANES: Final = range(35, 37)
"""From a hub: what the programs of leaves have published, and what their MQTT clients have."""
RETIRED_LANES: Final = range(37, 101)
"""Releases up to 0.6.0 have kept messages there that ended with their run."""
PRECAUTION_LANE: Final = RETIRED_LANES.stop
"""As `UNASKED_LANE`, where the node knew the readers until it lost touch. Nobody waits for it or is told of it."""
UNCAPTURED_LANE: Final = PRECAUTION_LANE + 1
"""Without a link: what a member has refused because it no longer captures it."""
PASSING_LANES: Final = range(112, 120)
"""The messages of MQTT clients that pass the backlog of other clients in `CLIENT_LANE`."""
CLIENT_LANES: Final = (CLIENT_LANE, *PASSING_LANES)
JOB_LANES: Final = range(128, 144)
"""The jobs of groups for which this node has chosen the member."""
HELD_JOB_LANES: Final = range(144, 160)
"""For each of those: copies of the jobs that a site has stored, until a client has acknowledged them."""
ALL_JOB_LANES: Final = range(JOB_LANES.start, HELD_JOB_LANES.stop)
LINKS_MAX: Final = PARCEL_LANES.stop + len(PASSING_LANES) + len(ALL_JOB_LANES)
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


def has_link(lane: int) -> bool:
    """Whether a lane's messages are sent."""
    return (lane < PARCEL_LANES.stop and lane != UNASKED_LANE) or lane in PASSING_LANES or lane in ALL_JOB_LANES


def is_of_author(lane: int) -> bool:
    """Whether a lane has messages that this node has accepted for the member, and not those of others."""
    return lane < PROGRAM_LANES.start or lane in PASSING_LANES or lane in JOB_LANES


def is_of_subscribers(lane: int) -> bool:
    """Whether a lane has this node's publishes for a member's programs, sessions and captures."""
    return lane in CLIENT_LANES or lane in TOPIC_LANES


class LanePrefixes(Struct, frozen=True):
    """What separates a member's readers into lanes."""

    subscribed: frozenset[str]
    shared: frozenset[str] = frozenset()
    """Those of them that expect one order together, as the filters of MQTT sessions do."""

    def root_of(self, topic: str) -> str:
        """Return the shortest subscribed prefix of a topic, which all topics of one subscription have in common."""
        return next((each for each in _prefixes_of_topic(topic) if each in self.subscribed), "")


def _prefixes_of_topic(topic: str) -> list[str]:
    found = [""]
    for token in topic.split("."):
        found.append(f"{found[-1]}{token}.")
    return found


def free_lane(lanes: range, busy: Mapping[str, int]) -> int:
    """Return a lane without messages. The first lane takes whatever has no other."""
    return next((lane for lane in lanes[1:] if lane not in busy.values()), lanes[0])


def follow_lane(topics: Iterable[str], lane: int, busy: Mapping[str, int]) -> bool:
    """Return True only if `choose_lane` has all these topics follow their earlier messages in one lane.

    >>> busy = {"sensors.": 4, "sensors.hall.": 5}
    >>> follow_lane(["sensors", "sensors.barn"], 4, busy), follow_lane(["sensors.barn", "sensors.hall"], 4, busy)
    (True, False)
    """
    own = tuple(prefix for prefix, number in busy.items() if number == lane)
    longer = tuple(prefix for prefix, number in busy.items() if number != lane and prefix.startswith(own))
    names = [f"{topic}." for topic in topics]
    return all(name.startswith(own) and not name.startswith(longer) for name in names)


def choose_lane(topic: str, lanes: range, busy: Mapping[str, int], prefixes: LanePrefixes) -> tuple[list[str], int]:
    """Return the prefixes that a topic's lane takes on, and that lane.

    ``busy`` has the lanes with waiting messages, by prefix: a topic follows its earlier messages.

    >>> readers = LanePrefixes(prefixes_of(["sensors.>", "sensors.hall.*", "a", "b"]), prefixes_of(["a", "b"]))
    >>> choose_lane("sensors.hall.temp", range(3, 6), {"alarm.": 4}, readers)
    (['sensors.'], 5)
    >>> choose_lane("b", range(3, 6), {"a.": 4}, readers)
    (['b.'], 4)
    """
    for prefix in reversed(_prefixes_of_topic(topic)):
        if prefix in busy:
            return [], busy[prefix]
    root = prefixes.root_of(topic)
    if not root:
        return [], lanes[0]
    roots = [root]
    if any(each.startswith(root) for each in prefixes.shared):
        roots = sorted({prefixes.root_of(each[:-1]) for each in prefixes.shared})
    lane = next((busy[each] for each in roots if each in busy), free_lane(lanes, busy))
    return [each for each in roots if each not in busy and lane != lanes[0]], lane
