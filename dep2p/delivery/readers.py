"""Who reads which topics, kept with the log: a restarted publisher still expects the subscribers that are away."""

from typing import Final

import trio
from msgspec import Struct, msgpack

from dep2p.delivery.context import DeliveryContext
from dep2p.host.interface import Connection
from dep2p.protocols.delivery.lanes import prefixes_of
from dep2p.protocols.timing.steady_clock import EARLIEST_S
from dep2p.pubsub.service import PubSub
from dep2p.realm.interface import MemberEvent
from dep2p.realm.membership import Membership
from dep2p.types import PeerId

SITE_KIND: Final = "$dep2p/mqtt"
"""The kind of announcement by which a member says that it has an MQTT listener."""
_NOTE: Final = "reader "
_PAUSE_S: Final = 0.5
_NAMES_PER_S: Final = 2_000
"""A large realm is reviewed less often."""


class _StoredReader(Struct, array_like=True):
    names: list[str]
    has_lanes: bool
    left_at_s: int = 0
    """The Unix time since which it is absent; 0 while it is present."""


class KnownReaders:
    """Pub/sub knows the subscribers. This stores them, with whether each has lanes."""

    def __init__(self, context: DeliveryContext, pubsub: PubSub, membership: Membership) -> None:
        self._context = context
        self._interest = pubsub.interest
        self._membership = membership
        self._with_lanes: set[PeerId] = {membership.rights.own}
        self._noted: set[PeerId] = set()
        self._stored: dict[PeerId, _StoredReader] = {}
        self._prefixes: dict[PeerId, frozenset[str]] = {}
        self._sites: set[PeerId] = set()
        self._changed = trio.Event()
        self.version: int = 0
        """Grows when a member, its connection or its subscriptions change."""

    def has_lanes(self, peer: PeerId) -> bool:
        """Whether a member offered lanes when it was last connected."""
        if peer not in self._with_lanes and (connection := self._membership.verified_connection(peer)) is not None:
            return self._context.has_lanes(connection)
        return peer in self._with_lanes

    def note_lanes(self, peer: PeerId) -> None:
        """Note that a member has lanes, although this node may never have been connected to it."""
        self._noted.add(peer)
        if peer not in self._with_lanes:
            self._with_lanes.add(peer)
            self._note_change()

    def prefixes(self, peer: PeerId) -> frozenset[str]:
        """Return what separates a member's subscriptions into lanes; nothing if they must share one.

        An MQTT client expects one order over all its filters, and a leaf hears only of single topics.
        """
        if peer in self._sites or peer not in self._stored or self._membership.topology.is_leaf:
            return frozenset()
        if peer not in self._prefixes:
            self._prefixes[peer] = prefixes_of(self._stored[peer].names)
        return self._prefixes[peer]

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled."""
        self._restore()
        ends = self._membership.subscribe(self._on_member), self._membership.subscribe_verified(self._on_verified)
        self._interest.on_change = self._note_change
        task_status.started()
        try:
            while True:
                self._changed = trio.Event()
                self.save()
                await trio.sleep(_PAUSE_S + sum(len(each.names) for each in self._stored.values()) / _NAMES_PER_S)
                with trio.move_on_at(self._interest.next_end_s()):
                    await self._changed.wait()
        finally:
            for end in ends:
                end()

    def _note_change(self) -> None:
        self.version += 1
        self._changed.set()

    def _unix_s(self, now: float) -> float:
        return self._context.clock.unix_us(now) / 1e6

    def _restore(self) -> None:
        now = trio.current_time()
        for key, value in self._context.notes.items():
            if key.startswith(_NOTE):
                reader = self._stored[peer := PeerId(key.removeprefix(_NOTE))] = msgpack.decode(
                    value, type=_StoredReader
                )
                away_s = max(0.0, self._unix_s(now) - reader.left_at_s) if reader.left_at_s >= EARLIEST_S else 0.0
                self._interest.restore(peer, reader.names, now - away_s)
                if self._membership.topology.is_reachable(peer):
                    self._interest.peer_up(peer, now)
                if reader.has_lanes:
                    self._with_lanes.add(peer)

    def _on_verified(self, connection: Connection) -> None:
        (self._with_lanes.add if self._context.has_lanes(connection) else self._with_lanes.discard)(connection.peer)
        self._note_change()

    def _on_member(self, event: MemberEvent) -> None:
        """A member that is no neighbour also gets only a while to subscribe again."""
        if event.kind == "up":
            self._interest.peer_up(event.peer, trio.current_time())
        elif event.kind == "down":
            self._interest.left_again(event.peer, trio.current_time())
        self._note_change()

    def save(self) -> None:
        """Store what has changed."""
        membership, now, before = self._membership, trio.current_time(), self._stored
        self._sites = set(membership.announced(SITE_KIND).get(">", ()))
        self._stored = {}
        for peer, (names, since_s) in self._interest.everyone(now).items():
            known = before.pop(peer, None)
            left_at_s = (
                0 if since_s is None else (known and known.left_at_s) or round(self._unix_s(now) - now + since_s)
            )
            reader = self._stored[peer] = _StoredReader(names, self.has_lanes(peer), left_at_s)
            if known is None and not membership.topology.is_leaf:
                membership.save_soon()  # after a restart, messages are kept only for known members
            if reader != known:
                self._prefixes.pop(peer, None)
                self._context.note(_NOTE + peer, msgpack.encode(reader))
            if reader.has_lanes:
                self._with_lanes.add(peer)
        for peer in before:
            self._prefixes.pop(peer, None)
            self._context.note(_NOTE + peer, None)
        self._with_lanes &= {membership.rights.own, *self._stored, *self._sites, *self._noted}
