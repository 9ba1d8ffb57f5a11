"""Stores the subscribers that pub/sub has seen, so that a gather still expects the absent ones after a restart."""

from collections.abc import Callable
from typing import Final

import trio
from msgspec import Struct, msgpack

from dep2p.base.flag import Flag
from dep2p.host.interface import Connection
from dep2p.node.delivery.context import DeliveryContext
from dep2p.node.delivery.readers.known import KnownReaders
from dep2p.node.delivery.readers.links import ReaderLinks
from dep2p.node.pubsub.service import PubSub
from dep2p.node.realm.interface import MemberEvent
from dep2p.node.realm.membership import Membership
from dep2p.protocols.delivery.readers.directory import UNLISTED, MemberReaders
from dep2p.protocols.timing.steady_clock import EARLIEST_S
from dep2p.types import PeerId

SITE_KIND: Final = "$dep2p/mqtt"
"""The kind of announcement by which a member says that it has an MQTT listener."""
_NOTE: Final = "reader "
_PAUSE_S: Final = 0.5
_NAMES_PER_S: Final = 2_000
"""The pause between saves grows by a second for this many subscriptions in the last one."""


class SeenSubscriber(Struct, array_like=True):
    """The stored subscriptions of one member."""

    names: list[str]
    was_reached: bool = False
    """Unused. It holds its place in the records that releases up to 0.15.0 have stored."""
    left_at_s: int = 0
    """The Unix time at which the member went offline; 0 while it is online."""


def mqtt_sites_of(membership: Membership) -> list[PeerId]:
    """Return the members that have an MQTT listener, also those that are down."""
    return membership.announced(SITE_KIND).get(">", [])


class SeenSubscribers:
    """Saves pub/sub's view of the subscribers with the outbox. Call `restore`, and then `run`."""

    def __init__(
        self, context: DeliveryContext, pubsub: PubSub, membership: Membership, known: KnownReaders, links: ReaderLinks
    ) -> None:
        self.version: int = 0
        """Grows when a member, its connection or its subscriptions change."""
        self.stored: dict[PeerId, SeenSubscriber] = {}
        self._context = context
        self._interest = pubsub.interest
        self._membership = membership
        self._known = known
        self._links = links
        self._due: dict[PeerId, None] = {}
        """The members that the next save looks at: those that have changed, and those that were present at the last."""
        self._changed = Flag(trio.Event)
        self._interest.follow_absent(self._due.setdefault)
        known.subscribers.append(self._on_listing)

    @property
    def sites(self) -> list[PeerId]:
        """The members that have an MQTT listener."""
        return mqtt_sites_of(self._membership)

    def _unix_s(self, now: float) -> float:
        return self._context.clock.unix_us(now) / 1e6

    def away_s(self, reader: SeenSubscriber) -> float:
        """Return for how long a subscriber has been absent."""
        return max(0.0, self._unix_s(trio.current_time()) - reader.left_at_s) if reader.left_at_s >= EARLIEST_S else 0.0

    def restore(self) -> None:
        """Load the subscribers of the last run."""
        now = trio.current_time()
        for name, reader in self._context.notes_under(_NOTE, SeenSubscriber).items():
            peer = PeerId(name)
            self.stored[peer], self._due[peer] = reader, None
            self._interest.restore(peer, reader.names, now - self.away_s(reader))
            if self._membership.topology.is_reachable(peer):
                self._interest.peer_up(peer, now)

    async def run(
        self, on_saved: Callable[[], None], *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Save the subscribers after changes and call ``on_saved``, until cancelled."""
        ends = self._membership.subscribe(self._on_member), self._membership.subscribe_verified(self._on_verified)
        self._interest.on_change = self.note_change
        try:
            self.note_change()
            task_status.started()
            while True:
                self._changed.clear()
                names = self.save()
                on_saved()
                await trio.sleep(_PAUSE_S + names / _NAMES_PER_S)
                with trio.move_on_at(self._interest.next_end_s()):
                    await self._changed.wait()
        finally:
            for end in ends:
                end()

    def note_change(self) -> None:
        """Schedule a save and a review of the known readers, and check whether this node still acts as a leaf."""
        self.version += 1
        self._changed.set()
        self._known.review_soon()
        self._links.review_role()

    def _on_verified(self, connection: Connection) -> None:
        self._due[connection.peer] = None
        self.note_change()

    def _on_listing(self, member: PeerId, _old: MemberReaders, new: MemberReaders) -> None:
        if new == UNLISTED:
            self._due[member] = None

    def _on_member(self, event: MemberEvent) -> None:
        """Start or cancel a member's deadline for subscribing again, even if it has no direct connection to this
        node."""
        if event.kind == "up":
            self._interest.peer_up(event.peer, trio.current_time())
        elif event.kind == "down":
            self._interest.left_again(event.peer, trio.current_time())
        self._due[event.peer] = None
        self.note_change()

    def save(self) -> int:
        """Store the subscribers that have changed since the last save, and delete those that pub/sub has dropped.

        Returns the number of subscriptions that it has looked at.
        """
        if not self._membership.is_loaded:
            return 0
        now = trio.current_time()
        self._interest.expire(now)
        due, subscribers = list(self._due), self._interest.present_and(self._due)
        self._due.clear()
        for peer, (names, since_s) in subscribers.items():
            stored = self.stored.get(peer)
            reader = self.stored[peer] = SeenSubscriber(names)
            if since_s is None:
                self._due[peer] = None
            else:
                reader.left_at_s = (stored and stored.left_at_s) or round(self._unix_s(now) - now + since_s)
            if reader != stored:
                self._context.note(_NOTE + peer, msgpack.encode(reader))
        for peer in due:
            if peer not in subscribers:
                self._forget(peer)
        return sum(len(names) for names, _ in subscribers.values())

    def _forget(self, peer: PeerId) -> None:
        if self.stored.pop(peer, None) is not None:
            self._context.note(_NOTE + peer, None)
