"""Divides the outbox for one member into lanes, so that a stuck reader does not block that member's others. Pure.

Each lane has its own message numbers, cursor and stream. Messages that must stay in order share a lane.
"""

from collections.abc import Iterable, Mapping
from enum import StrEnum
from itertools import takewhile
from typing import Final

from msgspec import Struct

from dep2p.types import PeerId

MAIN_LANE: Final = 0
"""The lane for reliable messages to handlers and queues, as opposed to topics."""
CLIENT_LANE: Final = 1
"""The usual lane for the messages that this node's MQTT clients have published."""
UNASKED_LANE: Final = 2
"""Spare copies of the messages that were accepted while the node could not know their readers. This lane is never
sent."""
TOPIC_LANES: Final = range(3, 19)
"""Messages that this node's programs have published. The receiver's subscriptions determine the lane of a topic."""
PROGRAM_LANES: Final = range(19, 35)
"""The lanes from a node to itself. They store received messages until the node's own programs have handled them."""
PARCEL_LANES: Final = range(35, 37)
"""Parcels that a holder forwards: one lane for the messages of programs, and one for those of MQTT clients."""
RETIRED_LANES: Final = range(37, 101)
"""No longer used. Releases up to 0.6.0 used these lanes for messages that did not survive a restart."""
PRECAUTION_LANE: Final = RETIRED_LANES.stop
"""Spare copies as in `UNASKED_LANE`, of a node that knew its readers until it was cut off. No receipt waits for these
copies, and their loss is not reported."""
UNCAPTURED_LANE: Final = PRECAUTION_LANE + 1
"""Messages that the member has rejected because it no longer captures their topic. They wait for another capture, and
this lane is never sent."""
PASSING_LANES: Final = range(112, 120)
"""Extra lanes in which the messages of an MQTT client can overtake other clients' backlog in `CLIENT_LANE`."""
CLIENT_LANES: Final = (CLIENT_LANE, *PASSING_LANES)
JOB_LANES: Final = range(128, 144)
"""Jobs (the messages of groups) that this node has assigned to a worker at the member."""
HELD_JOB_LANES: Final = range(144, 160)
"""One lane for each of `JOB_LANES`. It keeps copies of the jobs that a site has stored, until an MQTT client has
acknowledged them."""
ALL_JOB_LANES: Final = range(JOB_LANES.start, HELD_JOB_LANES.stop)
UNLISTED_LANES: Final = frozenset((PRECAUTION_LANE, *HELD_JOB_LANES))
"""The lanes of spare copies. Statistics leave them out, and a copy that fails or expires is not reported as lost."""
UNAWAITED_LANES: Final = frozenset((*PARCEL_LANES, *RETIRED_LANES, *UNLISTED_LANES))
"""The lanes whose messages no local sender waits for, such as other authors' parcels and spare copies."""
LINKS_MAX: Final = PARCEL_LANES.stop + len(PASSING_LANES) + len(ALL_JOB_LANES)
LANE_SPAN: Final = 10**10
"""Combines lane and message number in a message's id, as ``lane * LANE_SPAN + number``."""


class ReaderPool(StrEnum):
    """Offline readers that share one lane of spare copies. The value is its name in the store and in listings."""

    ABSENT = "absent"
    """The subscribers that are offline in a crowd, or for long."""
    VANISHED = "vanished"
    """The readers on transient members that have vanished."""


type LaneOwner = PeerId | ReaderPool
"""For whom a lane keeps its messages."""
_POOLS: Final = {each.value: each for each in ReaderPool}


def receiver_name(owner: LaneOwner) -> PeerId:
    """Return the ``peer`` that receipts, listings and the store show for a lane's messages."""
    return PeerId(str(owner)) if isinstance(owner, ReaderPool) else owner


def owner_named(receiver: PeerId) -> LaneOwner:
    """Return the owner that has this `receiver_name`.

    >>> owner_named(receiver_name(ReaderPool.ABSENT)) is ReaderPool.ABSENT
    True
    """
    return _POOLS.get(receiver, receiver)


def lane_key(owner: LaneOwner, lane: int) -> str:
    """Return the name of a lane in the store."""
    return f"{owner}/{lane}" if lane else owner


def split_key(key: str) -> tuple[PeerId, int]:
    """Return the `receiver_name` and the lane number of a `lane_key`."""
    peer, slash, lane = key.rpartition("/")
    return (PeerId(peer), int(lane)) if slash and lane.isdecimal() else (PeerId(key), MAIN_LANE)


def prefixes_of(filters: Iterable[str]) -> frozenset[str]:
    """Return the part of each filter before its first wildcard. If two filters overlap, the prefix of one starts with
    the prefix of the other.

    >>> sorted(prefixes_of(["sensors.*.temp", "alarm", ">"]))
    ['', 'alarm.', 'sensors.']
    """
    literal = (takewhile(lambda token: token not in ("*", ">"), each.split(".")) for each in filters)
    return frozenset("".join(f"{token}." for token in tokens) for tokens in literal)


def has_link(lane: int) -> bool:
    """Whether a lane's messages are sent to its member. The other lanes only store messages."""
    return (lane < PARCEL_LANES.stop and lane != UNASKED_LANE) or lane in PASSING_LANES or lane in ALL_JOB_LANES


def is_of_author(lane: int) -> bool:
    """Whether a lane holds messages that this node has accepted itself, as opposed to received or forwarded ones."""
    return lane < PROGRAM_LANES.start or lane in PASSING_LANES or lane in JOB_LANES


def is_of_subscribers(lane: int) -> bool:
    """Whether a lane has this node's publishes for a member's programs, sessions and captures."""
    return lane in CLIENT_LANES or lane in TOPIC_LANES


class LanePrefixes(Struct, frozen=True):
    """The `prefixes_of` a member's subscriptions, which determine the topics that must share a lane."""

    subscribed: frozenset[str]
    shared: frozenset[str] = frozenset()
    """The subscribed prefixes that must all use one lane, because MQTT sessions expect one order across their
    filters."""

    def root_of(self, topic: str) -> str:
        """Return the shortest subscribed prefix of a topic, which all topics of one subscription have in common."""
        return next((each for each in _prefixes_of_topic(topic) if each in self.subscribed), "")


def _prefixes_of_topic(topic: str) -> list[str]:
    found = [""]
    for token in topic.split("."):
        found.append(f"{found[-1]}{token}.")
    return found


def free_lane(lanes: range, busy: Mapping[str, int]) -> int:
    """Return a lane from ``lanes`` that is not among the values of ``busy``.

    The first of ``lanes`` is the shared fallback, and is returned only when all others are busy.
    """
    return next((lane for lane in lanes[1:] if lane not in busy.values()), lanes[0])


def follow_lane(topics: Iterable[str], lane: int, busy: Mapping[str, int]) -> bool:
    """Return True only if `choose_lane` would put all ``topics`` into ``lane``, behind the messages that wait there.

    ``busy`` maps topic prefixes to the lanes in which their messages wait.

    >>> busy = {"sensors.": 4, "sensors.hall.": 5}
    >>> follow_lane(["sensors", "sensors.barn"], 4, busy), follow_lane(["sensors.barn", "sensors.hall"], 4, busy)
    (True, False)
    """
    own = tuple(prefix for prefix, number in busy.items() if number == lane)
    longer = tuple(prefix for prefix, number in busy.items() if number != lane and prefix.startswith(own))
    names = [f"{topic}." for topic in topics]
    return all(name.startswith(own) and not name.startswith(longer) for name in names)


def choose_lane(topic: str, lanes: range, busy: Mapping[str, int], prefixes: LanePrefixes) -> tuple[list[str], int]:
    """Choose the lane for a topic. Returns the prefixes to add to ``busy`` for that lane, and the lane.

    ``busy`` maps topic prefixes to the lanes in which their messages wait. A topic stays in such a lane to keep its
    order.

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
