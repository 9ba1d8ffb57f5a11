"""Describes who gets a reliable publish, and says whether it must be gossiped too."""

from collections.abc import Callable, Mapping, Sequence
from functools import cached_property

from msgspec import Struct

from dep2p.calls.receipts import needed_of
from dep2p.node.delivery.log.record_entry import sent_to_marks
from dep2p.node.pubsub.logged import MARKS_MAX
from dep2p.protocols.delivery.lanes import PRECAUTION_LANE, is_of_subscribers
from dep2p.protocols.delivery.readers.rows import ReaderRow
from dep2p.topic_types import WaitFor
from dep2p.types import PeerId


class Audience(Struct, frozen=True, kw_only=True, dict=True):
    """Who gets the next message of one topic."""

    readers: list[PeerId]
    """The members for which the outbox keeps the message."""
    capturing: list[PeerId]
    patterns: list[str]
    """The patterns with which the ``capturing`` members capture the topic."""
    present: list[PeerId]
    """The subscribers that gossip would reach."""
    groups: Mapping[bytes, Sequence[PeerId]] = {}
    """The workers of each group. One of them gets a copy as its job."""
    resting: Mapping[bytes, Sequence[PeerId]] = {}
    """The last of the ``groups``: those whose workers have just ended. No publisher waits for their jobs."""
    served_groups: tuple[bytes, ...] | None = None
    """The keys of the shared subscriptions that this node's MQTT broker has already served: see
    `BrokerShares.served`."""
    plain: frozenset[PeerId] = frozenset()
    """The readers that lose the message first when space runs short."""
    vacant: Sequence[PeerId] = ()
    """The readers that have gone. Their copies wait for whoever takes their place, and no publisher waits for them."""
    inheriting: Sequence[PeerId] = ()
    """Successors of replaced members that get a copy only for their captures. Their programs will inherit the old
    member's copy."""
    awaits_capture: bool = False
    """Whether earlier messages wait for the successor of a capture. A subscriber's member may be creating that just
    now, and must not store its copy ahead of them."""
    lapsed: Sequence[PeerId] = ()
    """The subscribers that have been offline for too long, and get a gap instead of the message."""
    seemingly_lapsed: Sequence[PeerId] = ()
    """The subscribers that seem ``lapsed`` while this node is cut off. They get a backfill if they turn out to be
    back."""
    sharing: tuple[PeerId, ...] = ()
    """The offline subscribers that share one copy: see `AbsentReaders`."""
    crowd: frozenset[PeerId] = frozenset()
    """The ``sharing`` subscribers that have just left. The publisher gets one receipt for all of them."""
    tallied: tuple[PeerId, ...] = ()
    """The ``sharing`` subscribers, and those that get no copy but whose gaps are counted with theirs."""
    sleepers: frozenset[PeerId] = frozenset()
    """The readers whose copies are `FOR_SLEEPER`."""
    closing: Sequence[PeerId] = ()
    """The readers whose subscription has just ended. Their copies are only for the seats of programs that return."""
    restarting: Sequence[PeerId] = ()
    """The members whose service or group has just ended, if receipts wait for those because no reader runs."""
    vanished: Sequence[ReaderRow] = ()
    """The readers on transient members that have vanished. Nothing waits for them: see `VanishedReaders`."""
    named: Sequence[PeerId] = ()
    """The critical peers that the publisher named."""
    counted: Sequence[PeerId] = ()
    """The readers whose receipts the publisher gets."""
    wait_for: WaitFor = "all"
    is_from_client: bool = False
    is_provisional: bool = False
    """Whether this node is cut off from its realm, and keeps a spare copy for readers that it does not know yet."""
    is_learning: bool = False
    """Whether this node is learning the readers just now. It must not gossip then, or the message could overtake a
    backfill."""
    has_undeclared: bool = False
    """Whether some subscriber's kind is unknown, so that all workers get the message and agree who takes it."""
    version: int = 0
    """The value of `AudienceFinder.version` when this audience was found. Once that changes, it is outdated."""

    @cached_property
    def sent_to(self) -> bytes | None:
        """The short ids of all receivers, for `TopicRecord.sent_to`. None with critical peers, since gossip may then
        also reach unknown subscribers."""
        return None if self.named else sent_to_marks({*self.readers, *self.present})

    @cached_property
    def workers(self) -> list[PeerId]:
        """The members that have a worker in any of the groups."""
        return list({peer: None for some in self.groups.values() for peer in some})

    @cached_property
    def _unawaited(self) -> frozenset[PeerId]:
        """The readers that do not slow the publisher down, as long as the log has room."""
        if self.is_from_client:
            return self.plain
        capturing = set(self.capturing).difference(self.vacant)
        needs_only_capture = self.wait_for == "any" and capturing and not self.named
        return frozenset(self.readers).difference(capturing, () if needs_only_capture else self.counted)

    @cached_property
    def has_separate_jobs(self) -> bool:
        """Whether groups get copies of their own, and so must not take the readers' copy.

        That also holds for a group that may be learnt or return later, since a backfill brings it its jobs.
        """
        if self.has_undeclared or self.named:
            return False
        has_lapsed = self.lapsed or len(self.tallied) > len(self.sharing)
        return bool(self.groups or has_lapsed or self.vanished or self.is_provisional)

    @property
    def is_empty(self) -> bool:
        """Whether no member needs the message, or may later need a gap for it."""
        return not (self.readers or self.groups or self.vanished or self.is_provisional)

    @cached_property
    def needs_gossip(self) -> bool:
        """Whether the message must be gossiped too, because a subscriber gets no copy from the outbox."""
        if self.is_learning or self.present == self.readers:
            return False
        readers = set(self.readers)
        if len(readers) > MARKS_MAX and not self.named:
            return False
        return not readers.issuperset(self.present)

    @property
    def ignoring_gossip(self) -> list[PeerId]:
        """The members that must ignore the gossiped copy: all that get one from the outbox."""
        return list(dict.fromkeys([*self.workers, *self.readers]))[:MARKS_MAX]

    @property
    def has_pooled_copies(self) -> bool:
        """Whether one copy may be kept here for a whole pool of offline readers."""
        return bool(self.vanished or self.sharing)

    def running_receivers(self, own: PeerId) -> tuple[PeerId, ...]:
        """Return the other members that a publish's result names: the ``present`` subscribers, and the workers."""
        return (*self.present, *[each for each in self.workers if each != own and each not in self.present])

    def is_dispensable(self, peer: PeerId, lane: int) -> bool:
        """Whether a copy in this lane is a spare one, or for a subscriber that is no capture and no critical peer."""
        return lane == PRECAUTION_LANE or (peer in self.plain and is_of_subscribers(lane))

    def paces_publisher(self, peer: PeerId, lane: int) -> bool:
        """Whether the publisher waits while this lane is full."""
        # Pacing by a stopped service would stall its publishers for a whole deploy.
        if lane == PRECAUTION_LANE or peer in self.restarting:
            return False
        # An MQTT client does not wait for ordinary subscribers, nor a program for those whose receipts it ignores.
        return not (peer in self._unawaited and is_of_subscribers(lane))

    def can_do_without(self, peer: PeerId, is_up: Callable[[PeerId], bool]) -> bool:
        """Whether the publish can succeed without this reader.

        For a critical peer or a capture, that needs enough others that are up to satisfy ``wait_for``.
        """
        if peer in self.named:
            among = () if self.wait_for == "all" else self.named
        elif peer in self.capturing:
            among = (*self.capturing, *self.counted)
        else:
            return True
        return len({other for other in among if other != peer and is_up(other)}) >= needed_of(self.wait_for, 1)
