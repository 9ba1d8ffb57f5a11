"""Makes unsigned rows for the members that declare no readers, from what pub/sub and their records show.

It also stores what pub/sub knows, with which a restarted hub answers the leaves of release 0.5.0.
"""

import math
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

import trio
from msgspec import Struct, msgpack

from dep2p.base.topic_patterns import has_wildcard
from dep2p.delivery.log import MessageLog
from dep2p.delivery.readers.known import KnownReaders
from dep2p.delivery.readers.links import ReaderLinks
from dep2p.errors import Dep2pError
from dep2p.gossipsub.rpc import Extent
from dep2p.host.interface import Connection
from dep2p.protocols.delivery.lanes import UNASKED_LANE
from dep2p.protocols.delivery.readers.rows import ROWS_MAX, ReaderKind, ReaderRow
from dep2p.protocols.delivery.wire import READERS_FEATURE
from dep2p.protocols.timing.steady_clock import EARLIEST_S
from dep2p.pubsub.capture.service import Captures
from dep2p.pubsub.service import PubSub
from dep2p.pubsub.topic_readers import TopicReaders
from dep2p.realm.interface import MemberEvent
from dep2p.realm.membership import Membership
from dep2p.types import PeerId

SITE_KIND: Final = "$dep2p/mqtt"
"""The kind of announcement by which a member says that it has an MQTT listener."""
_NOTE: Final = "reader "
_PAUSE_S: Final = 0.5
_NAMES_PER_S: Final = 2_000
"""A large realm is reviewed less often."""
_REPORTS_S: Final = 0.5
"""The reports of such a neighbour have no end mark. They count as complete after this time and a few round trips."""
_QUESTIONS_MAX: Final = 256
"""Topics that a leaf asks about in one round trip."""


class _StoredReader(Struct, array_like=True):
    names: list[str]
    was_reached: bool
    left_at_s: int = 0
    """The Unix time since which it is absent; 0 while it is present."""


class InferredReaders:
    """A member's rows are inferred if it has no table, or if its table may not get past a neighbour of 0.5.0."""

    def __init__(
        self,
        log: MessageLog,
        pubsub: PubSub,
        membership: Membership,
        known: KnownReaders,
        links: ReaderLinks,
        subscribers: TopicReaders,
        captures: Captures,
    ) -> None:
        self.on_change: Callable[[], None] = lambda: None
        self.version: int = 0
        """Grows when a member, its connection or its subscriptions change."""
        self._log = log
        self._context = log.context
        self._pubsub = pubsub
        self._interest = pubsub.interest
        self._hubs = pubsub.hubs
        self._membership = membership
        self._known = known
        self._links = links
        self._subscribers = subscribers
        self._captures = captures
        self._reached: set[PeerId] = {membership.rights.own}
        self._noted: set[PeerId] = set()
        self._stored: dict[PeerId, _StoredReader] = {}
        self._old_neighbours: dict[PeerId, float] = {}
        """Each with the time at which its reports count as complete."""
        self._is_informed = False
        self._is_after_upgrade = False
        self._unanswered: dict[str, None] = {}
        """The topics about which this leaf has yet to ask such a hub."""
        self._changed = trio.Event()
        self._has_question = trio.Event()

    def was_reached(self, peer: PeerId) -> bool:
        """Whether the log has had a way to a member, which then needs no gossip."""
        return peer in self._reached or self._membership.verified_connection(peer) is not None

    def note_reached(self, peer: PeerId) -> None:
        """Note that the log has a way to a member, although this node may never have been connected to it."""
        self._noted.add(peer)
        if peer not in self._reached:
            self._reached.add(peer)
            self._note_change()

    # Being in touch through such a neighbour

    @property
    def is_complete(self) -> bool:
        """See `RealmTouch.is_complete`."""
        return self._is_informed and not self._unanswered

    def want(self, topic: str) -> None:
        """On a leaf of such a hub, ask who reads a topic."""
        if self._has_old_hub() and not has_wildcard(topic) and topic not in self._unanswered:
            if self._hubs.watch(topic, Extent.ALL) or not self.is_complete:
                self._unanswered[topic] = None
                self._has_question.set()
                self.on_change()

    def is_old(self, peer: PeerId) -> bool:
        """Whether a member is connected, and runs release 0.5.0."""
        connection = self._membership.verified_connection(peer)
        return connection is not None and not self._links.has_tables(connection)

    def _has_old_hub(self) -> bool:
        return self._hubs.is_leaf and any(map(self.is_old, self._hubs.connected()))

    def _set_informed(self, *, is_informed: bool) -> None:
        if is_informed != self._is_informed:
            self._is_informed = is_informed
            self.on_change()

    async def _ask_old_hubs(self) -> None:
        while True:
            await self._has_question.wait()
            self._has_question = trio.Event()
            try:
                if self._has_old_hub() and not self.is_complete:
                    await self._ask()
            except Dep2pError:
                self._has_question.set()
                await trio.sleep(_PAUSE_S)

    async def _ask(self) -> None:
        """Ask about all waiting topics. The answers enter the directory together, which keeps each reader's order."""
        lane, after = self._log.lane(self._known.own, UNASKED_LANE), 0
        if not self._is_informed:
            await lane.until_stored(lane.core.next_number)
            self._unanswered |= dict.fromkeys(self._context.gaps.unasked_topics())
            while page := await lane.read(after):
                after = page[-1].number
                self._unanswered |= {each.topic: None for each in page}
        await self._captures.look_up()
        asked, found = set[str](), dict[PeerId, list[str]]()
        while topics := [each for each in self._unanswered if each not in asked][:_QUESTIONS_MAX]:
            asked.update(topics)
            for topic in topics:
                self._hubs.watch(topic, Extent.ALL)
            for topic in topics:
                for peer in await self._subscribers.expected(topic):
                    found.setdefault(peer, []).append(topic)
        if self._has_old_hub():
            self._store()
            self._infer(found)
            self._unanswered, self._is_informed = {}, True
            self.on_change()

    # Life

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled."""
        ends = self._membership.subscribe(self._on_member), self._membership.subscribe_verified(self._on_verified)
        self._interest.on_change = self._note_change
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._ask_old_hubs)
                self._note_change()
                task_status.started()
                await self._follow()
        finally:
            for end in ends:
                end()

    async def _follow(self) -> None:
        while True:
            self._changed = trio.Event()
            self.save()
            awaited = () if self._is_informed or self._hubs.is_leaf else self._old_neighbours.values()
            await trio.sleep(_PAUSE_S + sum(len(each.names) for each in self._stored.values()) / _NAMES_PER_S)
            with trio.move_on_at(min([self._interest.next_end_s(), *awaited])):
                await self._changed.wait()

    def _note_change(self) -> None:
        self.version += 1
        self._changed.set()
        self._known.review_soon()
        self._links.review_role()
        if self._has_old_hub():
            self._has_question.set()
        elif self._hubs.is_leaf:
            self._unanswered = {}
            self._set_informed(is_informed=False)

    def _unix_s(self, now: float) -> float:
        return self._context.clock.unix_us(now) / 1e6

    def _away_s(self, reader: _StoredReader) -> float:
        return max(0.0, self._unix_s(trio.current_time()) - reader.left_at_s) if reader.left_at_s >= EARLIEST_S else 0.0

    def restore(self) -> None:
        """Load the subscribers of the last run."""
        now = trio.current_time()
        for key, value in self._context.notes.items():
            if key.startswith(_NOTE):
                peer = PeerId(key.removeprefix(_NOTE))
                reader = self._stored[peer] = msgpack.decode(value, type=_StoredReader)
                self._interest.restore(peer, reader.names, now - self._away_s(reader))
                if self._membership.topology.is_reachable(peer):
                    self._interest.peer_up(peer, now)
                if reader.was_reached:
                    self._reached.add(peer)
        self._is_after_upgrade = not (self._links.scope or self._known.directory.members)

    def on_loaded(self) -> None:
        """At the first start of this release, make rows of what the last run knew, also on an offline leaf."""
        self._note_change()
        if self._is_after_upgrade:
            self._infer({})
            self._is_after_upgrade = False

    def _on_verified(self, connection: Connection) -> None:
        self._reached.add(connection.peer)
        self._note_change()

    def _on_member(self, event: MemberEvent) -> None:
        """A member that is no neighbour also gets only a while to subscribe again."""
        if event.kind == "up":
            self._interest.peer_up(event.peer, trio.current_time())
        elif event.kind == "down":
            self._interest.left_again(event.peer, trio.current_time())
        self._note_change()

    def save(self) -> None:
        """Store what has changed, and give it to the directory."""
        topology, now = self._membership.topology, trio.current_time()
        if not self._membership.is_loaded:
            return
        self._store()
        self._old_neighbours = {
            peer: self._old_neighbours.get(peer) or now + topology.timeout_s(_REPORTS_S, 4, peer)
            for peer in self._pubsub.peers()
            if self.is_old(peer) and (topology.is_leaf or not topology.is_leaf_peer(peer))
        }
        if not self._hubs.is_leaf:
            self._infer({})
            self._set_informed(is_informed=now >= min(self._old_neighbours.values(), default=math.inf))
        elif self.is_complete:
            self._infer({})
        elif not self._hubs.connected():
            self._infer({}, self._old_neighbours)

    def _store(self) -> None:
        now, before = trio.current_time(), self._stored
        self._stored = {}
        for peer, (names, since_s) in self._interest.everyone(now).items():
            stored = before.pop(peer, None)
            reader = self._stored[peer] = _StoredReader(names, self.was_reached(peer))
            if since_s is not None:
                reader.left_at_s = (stored and stored.left_at_s) or round(self._unix_s(now) - now + since_s)
            if reader != stored:
                self._context.note(_NOTE + peer, msgpack.encode(reader))
            if reader.was_reached:
                self._reached.add(peer)
        for peer in before:
            self._context.note(_NOTE + peer, None)
        self._reached &= {self._known.own, *self._stored, *self._known.directory.members, *self._sites, *self._noted}

    @property
    def _sites(self) -> list[PeerId]:
        return self._membership.announced(SITE_KIND).get(">", [])

    # Rows

    def _is_inferred(self, peer: PeerId) -> bool:
        if peer == self._known.own or self._links.is_linked(peer):
            return False
        if self._hubs.is_leaf or self.is_old(peer):
            return True
        if self._old_neighbours and self._known.is_up(peer):
            return True
        table = self._known.directory.get(peer).table
        will_declare = self._membership.topology.has_feature(peer, READERS_FEATURE)
        if will_declare and not (table.rows or self._is_after_upgrade):
            return False  # a guess that lacks its capture would let new messages overtake that capture's backfill
        return not table.signature

    def _infer(self, answers: dict[PeerId, list[str]], only: Iterable[PeerId] | None = None) -> None:
        captures, sites = self._captures.announced(), set(self._sites)
        everyone = [*self._known.directory.members, *self._stored, *captures, *answers]
        for peer in filter(self._is_inferred, dict.fromkeys(everyone if only is None else only)):
            stored = self._stored.get(peer, _StoredReader([], False))
            kinds = [ReaderKind.UNDECLARED, ReaderKind.SESSIONS] if peer in sites else [ReaderKind.UNDECLARED]
            rows: list[ReaderRow] = []
            with suppress(ValueError):  # a malformed pattern in a record matches nothing
                for each in captures.get(peer, ()):
                    rows.append(
                        ReaderRow(each.pattern, ReaderKind.LAST_VALUES if each.is_last_only else ReaderKind.CAPTURE)
                    )
            rows += [
                ReaderRow(name, kind) for kind in kinds for name in sorted({*stored.names, *answers.get(peer, ())})
            ]
            is_up = not stored.left_at_s if self._hubs.is_leaf else self._known.is_up(peer)
            self._known.take_inferred(peer, tuple(rows[:ROWS_MAX]), None if is_up else self._away_s(stored))
