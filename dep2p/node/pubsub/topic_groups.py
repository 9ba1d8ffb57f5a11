"""Groups of one realm's topics: which members read in a group, and whether a message is this node's to deliver."""

import logging
import math
from collections import Counter
from itertools import takewhile
from typing import Final

import trio

from dep2p.base.flag import Flag
from dep2p.errors import Dep2pError
from dep2p.host.interface import Host
from dep2p.node.pubsub.logged import mark_of
from dep2p.node.pubsub.service import PubSub
from dep2p.node.realm.interface import MemberEvent
from dep2p.node.realm.membership import Membership
from dep2p.node.realm.topology import CONNECT_ROUND_TRIPS
from dep2p.protocols.realm.announcements import KIND_PREFIX
from dep2p.protocols.realm.hub_messages import MemberQuery
from dep2p.protocols.realm.lookups import GROUP_ANSWER_MAX, GROUP_LEAVES_MAX
from dep2p.protocols.realm.statement import TopicGroup, check_group
from dep2p.protocols.rights.right_set import RightKind
from dep2p.protocols.services.group_choice import chosen_reader
from dep2p.types import PeerId

CONNECTED_READERS_MAX: Final = 64
"""The most readers of one group that this node connects to. Connected readers agree on who gets a message."""
REACH_OUT_INTERVAL_S: Final = 5.0
"""Seconds between checks for readers that are not connected."""
_CONNECT_TIMEOUT_S: Final = 5.0
_ANSWER_S: Final = 1.0
"""How long a new reader waits for a silent hub, besides round trips. A later answer still tells it its group."""
_WITHDRAWAL_S: Final = 0.5
"""The time for other members to learn that this node has withdrawn from all its groups."""
_SILENT_DEATH_S: Final = 45.0
"""How long a dead reader may still count as reachable."""

_logger = logging.getLogger("dep2p.services")


def _query_for(group: TopicGroup) -> MemberQuery:
    return MemberQuery("group", group.topic, group.group)


class TopicGroups:
    """The groups of one realm. Sets itself as `PubSub.groups`."""

    def __init__(self, host: Host, pubsub: PubSub, membership: Membership) -> None:
        self._host = host
        self._membership = membership
        self._own = host.peer_id
        self._subscriptions: Counter[TopicGroup] = Counter()
        """Open subscriptions of this node, by group."""
        self._readers: dict[TopicGroup, tuple[PeerId, ...]] = {}
        self._unrecorded: dict[PeerId, tuple[int, dict[TopicGroup, bool]]] = {}
        """The number of a member's record, and the groups that it has joined or left since."""
        self._chosen_at_s: dict[TopicGroup, dict[PeerId, float]] = {}
        """When each reader was last chosen for a plain message."""
        self._pubsub = pubsub
        self._joined = Flag(trio.Event)
        self._version = (-1, -1)
        self._counts: Counter[str] = Counter()
        self._is_withdrawn = False
        self._is_reading = True
        self._is_starting = True
        pubsub.joined.groups = self

    # PubSub

    def join(self, group: TopicGroup) -> None:
        """Note one more subscription in a group. Raises ``ValueError`` for a name that is not allowed, or when this
        node reads in too many groups."""
        check_group(group)
        if group.group.startswith(KIND_PREFIX):
            raise ValueError(f"names of groups that start with {KIND_PREFIX!r} are reserved: choose another")
        self._subscriptions[group] += 1
        if self._subscriptions[group] == 1:
            try:
                self._announce()
            except ValueError:
                del self._subscriptions[group]
                raise
            self._membership.topology.watch(_query_for(group))
            self._joined.set()

    async def confirm(self, group: TopicGroup) -> None:
        """After `join`, wait until the other readers are known. Raises ``ValueError`` if they are too many.

        Only the readers that came earlier count, so that not all are refused when too many start at once.
        """
        topology = self._membership.topology
        if topology.is_leaf:
            named = None
            with trio.move_on_after(topology.timeout_s(_ANSWER_S, 4)):
                named = await topology.ask_hub(_query_for(group)) if topology.hubs() else None
                await self._membership.admission.need(named or ())
            earlier = list(takewhile(lambda peer: peer != self._own, named or ()))
        else:
            earlier = [peer for peer in self.readers(group) if peer != self._own]
        if len(earlier) >= GROUP_LEAVES_MAX and (topology.is_leaf or any(map(topology.is_leaf_peer, earlier))):
            raise ValueError(
                f"the group {group.group!r} of {group.topic!r} has {GROUP_LEAVES_MAX} members already, which is the "
                "limit if any is a leaf: run several workers on each node, split the topic, or use a queue"
            )

    def leave(self, group: TopicGroup) -> None:
        """Note the end of one subscription in a group."""
        self._subscriptions[group] -= 1
        if self._subscriptions[group] <= 0:
            del self._subscriptions[group]
            chosen = self._chosen_at_s.pop(group, {})
            is_busy = trio.current_time() - max(chosen.values(), default=-math.inf) < _WITHDRAWAL_S
            if is_busy and not self._is_withdrawn and len(self.readers(group)) > 1:
                self._report(group, self._own)
            self._announce()

    def note_worker(self, peer: PeerId, group: TopicGroup, *, is_reading: bool) -> None:
        """Note a change in a member's table of readers. It counts until the member's next record, which may be held
        back for seconds. Tables alone would not do: a node that stops may withdraw only in its record."""
        if (member := self._membership.member(peer)) is not None:
            changes = self._changes_since_record(peer) | {group: is_reading}
            if is_reading == (peer in self._membership.offers.readers(group)):
                del changes[group]
            self._unrecorded[peer] = member.seq, changes
            self._readers.pop(group, None)

    def _changes_since_record(self, peer: PeerId) -> dict[TopicGroup, bool]:
        seq, changes = self._unrecorded.get(peer, (0, {}))
        member = self._membership.member(peer)
        return changes if member is not None and member.seq == seq else {}

    def _claimants(self, group: TopicGroup) -> list[PeerId]:
        claims = dict.fromkeys(self._membership.offers.readers(group), True)
        for peer in self._unrecorded:
            if group in (changes := self._changes_since_record(peer)):
                claims[peer] = changes[group]
        return [peer for peer, is_reading in claims.items() if is_reading]

    def is_ours(self, group: TopicGroup, message_id: bytes, sent_to: bytes | None = None) -> bool:
        """Whether this node delivers a message to its subscriptions in a group. See `TopicRecord.sent_to`."""
        readers, own = self.readers(group), self._own
        if sent_to is not None:  # a reader that has joined while the message waited will never get it
            readers = (own, *(peer for peer in readers if peer != own and mark_of(peer) in sent_to))
        is_ours = (chosen := chosen_reader(readers, message_id)) == own
        if chosen is not None and sent_to is None:
            self._chosen_at_s.setdefault(group, {})[chosen] = trio.current_time()
        self._counts["group_messages_taken" if is_ours else "group_messages_left_to_others"] += 1
        return is_ours

    def readers(self, group: TopicGroup) -> tuple[PeerId, ...]:
        """The readers of a group that count here: this node, and the reachable members that say so."""
        index = self._membership.offers
        if (version := (index.version, self._pubsub.hubs.version)) != self._version:
            self._readers.clear()
            self._version = version
        found = self._readers.get(group)
        if found is None:
            connected = (
                peer
                for peer in self._claimants(group)
                if peer != self._own and self._membership.topology.is_reachable(peer)
            )
            rights = self._membership.rights
            others = (peer for peer in connected if rights.allows(peer, RightKind.SUBSCRIBE, group.topic))
            found = self._readers[group] = (self._own, *others) if self._is_reading else tuple(others)
        return found

    def _report_vanished(self) -> None:
        """Report the readers that went down without withdrawing, while messages were left to them."""
        for group, chosen in self._chosen_at_s.items():
            for peer in [peer for peer in chosen if peer not in self.readers(group)]:
                is_recent = trio.current_time() - chosen.pop(peer) < _SILENT_DEATH_S
                if is_recent and peer != self._own and peer in self._claimants(group):
                    self._report(group, peer)

    def _report(self, group: TopicGroup, reader: PeerId) -> None:
        self._counts["group_readers_lost_in_use"] += 1
        _logger.warning(
            "%s has stopped reading in the group %r: its last messages may reach nobody", reader, group.group
        )

    def _announce(self) -> None:
        self._readers.clear()
        self._membership.set_groups(() if self._is_withdrawn else sorted(self._subscriptions))

    # RealmService

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled."""

        def forget(_what: object) -> None:
            self._readers.clear()

        def on_member(event: MemberEvent) -> None:
            if event.kind != "up":
                self._unrecorded.pop(event.peer, None)
            self._readers.clear()

        ends = (
            self._host.subscribe(forget),
            self._membership.subscribe(on_member),
            self._membership.subscribe_verified(forget),
            self._membership.subscribe_unverified(forget),
            self._membership.rights.subscribe(self._readers.clear),
        )
        try:
            task_status.started()
            while True:
                if not self._subscriptions:
                    self._joined.clear()
                    await self._joined.wait()
                self._readers.clear()  # presence can change without an event
                self._report_vanished()
                await (self._keep_known() if self._membership.topology.is_leaf else self._reach_out())
                await trio.sleep(REACH_OUT_INTERVAL_S)
        finally:
            for end in ends:
                end()

    async def drain(self) -> None:
        """Read in no group any more, so that others take this node's share before it stops. Until they know, at most
        half a second, this node goes on with it."""
        self._is_withdrawn = True
        self._announce()
        await trio.sleep(_WITHDRAWAL_S if self._subscriptions else 0)
        self._is_reading = False
        self._readers.clear()

    def counters(self) -> dict[str, int]:
        """Monotonic counts by name."""
        return dict(self._counts)

    def stats(self) -> dict[str, int]:
        """Return the readers of each group that this node reads in."""
        return {f"{group.topic} {group.group}": len(self.readers(group)) for group in self._subscriptions}

    async def _keep_known(self) -> None:
        """On a leaf, use the certificates of the other readers, or those of many authors would displace them."""
        for group in list(self._subscriptions):
            if self._membership.topology.hubs():
                named = await self._membership.look_up(_query_for(group))
                if named >= GROUP_ANSWER_MAX:  # members that started without a hub could not be refused
                    self._counts["group_readers_beyond_answer"] += 1

    async def _until_attached(self) -> None:
        """Wait briefly for a first hub. Until its report, every reader of the stored records seems to need a dial."""
        topology, attached = self._membership.topology, trio.Event()
        unsubscribe = topology.subscribe(lambda _peer: attached.set() if topology.hubs() else None)
        try:
            with trio.move_on_after(0 if topology.hubs() else _ANSWER_S):
                await attached.wait()
        finally:
            unsubscribe()

    async def _reach_out(self) -> None:
        """Connect to readers of this node's groups that are neither connected nor reported by a hub."""
        if self._is_starting:
            self._is_starting = False
            await self._until_attached()
        for group in list(self._subscriptions):
            readers = sorted(self._membership.offers.readers(group))
            room = CONNECTED_READERS_MAX - sum(map(self._membership.topology.is_reachable, readers))
            missing = [
                peer for peer in readers if peer != self._own and not self._membership.topology.is_reachable(peer)
            ]
            for peer in missing[: max(0, room)]:
                if self._membership.topology.is_reachable(peer):  # a hub has reported it during an earlier dial
                    continue
                try:
                    timeout_s = self._membership.topology.timeout_s(_CONNECT_TIMEOUT_S, CONNECT_ROUND_TRIPS)
                    await self._membership.connect(peer, timeout_s=timeout_s)
                except Dep2pError as error:
                    self._counts["group_readers_not_reached"] += 1
                    _logger.debug("%s reads in group %r too, and is not reached: %s", peer, group.group, error)
