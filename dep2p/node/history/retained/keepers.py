"""Which members keep a realm's retained values, and the requests to them."""

from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from itertools import batched
from typing import Final

import trio
from msgspec import Struct

from dep2p.base.limits import Limits
from dep2p.base.seams import time
from dep2p.errors import Dep2pError, PeerNotFoundError
from dep2p.errors.outside_text import one_line
from dep2p.gossipsub.headers import MessageHeaders
from dep2p.node.history.capture.sources import ask_all
from dep2p.node.messaging.service import Messaging
from dep2p.node.pubsub.service import PubSub
from dep2p.node.realm.membership import Membership
from dep2p.node.realm.topology import PAGE_ROUND_TRIPS
from dep2p.protocols.capture.wire import decode, encode
from dep2p.protocols.realm.hub_messages import MemberQuery
from dep2p.protocols.rights.right_set import RightKind
from dep2p.types import PeerId
lazy from dep2p.protocols.capture.retained_wire import KeeperRequest

RETAINED: Final = "$dep2p/retained"
"""The name of the request, and the kind of a keeper's announcement."""
KEEPERS_QUERY: Final = MemberQuery("group", "", RETAINED)
SPARE: Final = "spare"
"""The second name in the announcement of a keeper that has its copy only for its own readers, unless it is dialable."""
COPIES: Final = 2
"""The number of keepers that an author, a reader or another keeper talks to. A leaf talks to one."""
_MEETING_S: Final = 5.0
_LOOK_S: Final = 0.1
_TRIED_MAX: Final = 6
_ANSWER_S: Final = 10.0


class ValueNews(Struct, frozen=True):
    """A value that this node's copy has just stored."""

    topic: str
    author: PeerId
    headers: MessageHeaders
    has_message: bool
    """Whether a local MQTT client has published it, or the log has brought it. Otherwise it came by a request."""
    is_change: bool
    """False for the removal of a value that the copy did not have."""
    replaced_author: PeerId | None = None


def no_keeper_error(topic: str, errors: Sequence[Dep2pError]) -> PeerNotFoundError:
    """Return the error for a topic or pattern of which no keeper has answered."""
    return PeerNotFoundError(
        f"no member that keeps the retained values of {topic[:80]!r} can be reached"
        + (f" ({one_line(str(errors[0]))})" if errors else "")
        + ": start one that others can dial and that may subscribe to the topic"
    )


def no_member_error() -> PeerNotFoundError:
    """Return the error of a node that has not reached its realm."""
    return PeerNotFoundError("retained values need a member, and this node has reached none: run `dep2p check`")


class Keepers:
    """What the parts that write, read and keep values share."""

    def __init__(
        self,
        membership: Membership,
        messaging: Messaging,
        pubsub: PubSub,
        limits: Limits,
        perform: "Callable[[PeerId, KeeperRequest], Awaitable[Struct]]",
        *,
        has_bootstrap: bool,
        may_stand_alone: bool,
    ) -> None:
        self.membership = membership
        self.pubsub = pubsub
        self.limits = limits
        self.own: PeerId = membership.rights.own
        self.counts: Counter[str] = Counter()
        self.copies: int = 1 if membership.topology.is_leaf else COPIES
        self.includes_own: bool = False
        self.changed: trio.Event = trio.Event()
        """Set, and replaced, when members, connections or rights change."""
        self.scope: tuple[str, ...] = ()
        """The names and patterns whose values this node keeps, if it is a leaf."""
        self._hub_origin_us: int | None = None
        self._has_bootstrap = has_bootstrap
        self._may_stand_alone = may_stand_alone
        """Whether values that this node takes before it has met a member would outlive it."""
        self._met = trio.Event()
        self.met_at_s: float = trio.current_time()
        """When this node met its first member. Until then it is the start."""
        self._meet_by_s = trio.current_time() + _MEETING_S
        self._messaging = messaging
        self._perform = perform

    def note_change(self, _what: object = None) -> None:
        """Wake those that wait for `changed`."""
        self.changed.set()
        self.changed = trio.Event()

    def note_hub_time(self, now_us: int) -> None:
        """Note the clock of this leaf's keeper."""
        self._hub_origin_us = now_us - int(trio.current_time() * 1e6)

    def now_us(self) -> int:
        """Return the time for a stamp. A leaf may lack the value to beat, so it is never behind its keeper."""
        hub_us = 0 if self._hub_origin_us is None else self._hub_origin_us + int(trio.current_time() * 1e6)
        return max(0, int(time.time() * 1e6), hub_us)

    def note_member(self, _connection: object) -> None:
        """Note a verified connection."""
        if not self._met.is_set():
            self.met_at_s = trio.current_time()
        self._met.set()
        self.note_change()

    @property
    def has_met(self) -> bool:
        """Whether this node has reached its realm since its start, or was told of no member to reach."""
        return self._met.is_set() or not (self._has_bootstrap or self.membership.introducers)

    def expects_member(self) -> bool:
        """Whether this node has yet to meet a member, and may be about to."""
        return not self._met.is_set() and self.membership.topology.expects_member()

    def knows_no_other(self) -> bool:
        """Whether this node can tell that no other member keeps values. A leaf would have to ask its hub."""
        return self.has_met and not self.membership.topology.is_leaf and not self.announced()

    def stands_alone(self) -> bool:
        """Whether this node works without the others: it has a copy, or is a full member that has started offline."""
        is_offline = not (self.has_met or self.membership.topology.is_leaf)
        return self.includes_own or (is_offline and self._may_stand_alone)

    async def _wait_for_first_member(self) -> None:
        """A node that is still dialing must not take itself for the whole realm. Raises PeerNotFoundError."""
        if self.pubsub.hubs.is_starting:
            await self.pubsub.hubs.wait_while_starting()
        if self.has_met:
            return
        if self.membership.topology.members_up():
            self._met.set()
        with trio.move_on_at(self._meet_by_s):
            await self._met.wait()
        while self.expects_member():  # a handshake over a slow link takes longer
            with trio.move_on_after(_LOOK_S):
                await self._met.wait()
        if not (self._met.is_set() or self.includes_own or self._may_stand_alone):
            raise no_member_error()

    def announced(self) -> list[PeerId]:
        """Return the other members that say that they keep values, also absent ones."""
        return self.membership.announced(RETAINED).get(">", [])

    async def ranked(self, topic: str) -> list[PeerId]:
        """Return the reachable members that keep a topic or pattern, or would begin to, the best first.

        The order follows the ranking of hubs, so all members meet at the same keepers, over connections that exist.
        """
        topology, rights = self.membership.topology, self.membership.rights
        hubs = list(topology.hubs())
        if topology.is_leaf and hubs:
            if hubs[0] in self.announced() and rights.allows(hubs[0], RightKind.SUBSCRIBE, topic):
                return hubs[:1]
            await self.membership.look_up(KEEPERS_QUERY)
        keeping = dict.fromkeys(sorted([*self.announced(), *[self.own] * (self.includes_own and not topology.is_leaf)]))
        known = [*(hubs if topology.is_leaf else ()), *topology.running_dialable(), *keeping, *hubs]
        able = [each for each in dict.fromkeys(known) if rights.allows(each, RightKind.SUBSCRIBE, topic)]
        if not able and not topology.is_leaf:
            return [self.own]

        def rank(peer: PeerId) -> tuple[bool, bool]:
            held = rights.of(peer)
            return peer not in keeping, held is None or not held.allows_some(RightKind.QUEUE_HOST)

        return sorted(filter(topology.is_reachable, able), key=rank)

    async def ranked_when_met(self, topic: str) -> list[PeerId]:
        """Return `ranked`, once this node has met its realm. Raises PeerNotFoundError."""
        await self._wait_for_first_member()
        return await self.ranked(topic)

    def is_behind_router(self, peer: PeerId) -> bool:
        """Whether this full member knows another as one that nobody can dial, so that its link may be thin."""
        topology = self.membership.topology
        return not (topology.is_leaf or topology.is_dialable(peer) or peer in topology.hubs())

    def without_spares(self, ranked: Sequence[PeerId]) -> Sequence[PeerId]:
        """Leave out the spare keepers, if another remains. Each is to carry only its own copy over its link."""
        announced = self.membership.announced(RETAINED)
        spares = set(filter(self.is_behind_router, announced.get(SPARE, ())))
        keeping = {*announced.get(">", ()), *[self.own] * self.includes_own} - spares
        return ranked if keeping.isdisjoint(ranked) else [each for each in ranked if each not in spares]

    def same_keepers(self, topic: str) -> Callable[[str], bool]:
        """Return a test for the topics that `ranked` would now treat like ``topic``: the same members may read them."""
        topology, allows = self.membership.topology, self.membership.rights.allows
        known = dict.fromkeys([self.own, *topology.hubs(), *topology.running_dialable(), *self.announced()])
        limited = [each for each in known if not allows(each, RightKind.SUBSCRIBE)]
        able = [each for each in limited if allows(each, RightKind.SUBSCRIBE, topic)]
        return lambda other: able == [each for each in limited if allows(each, RightKind.SUBSCRIBE, other)]

    async def ask[S: Struct](self, peer: PeerId, request: "KeeperRequest", reply: type[S]) -> S:
        """Send a request. Raises Dep2pError."""
        if peer == self.own:
            own = await self._perform(peer, request)
            assert isinstance(own, reply)
            return own
        timeout_s = self.membership.topology.timeout_s(_ANSWER_S, PAGE_ROUND_TRIPS, peer)
        return decode(await self._messaging.request_bulk(peer, RETAINED, encode(request), timeout_s=timeout_s), reply)

    async def ask_best[S: Struct](self, topic: str, request: "KeeperRequest", reply: type[S]) -> dict[PeerId, S]:
        """Return the replies of the best keepers, and of this node if it is one. Raises PeerNotFoundError."""
        replies, errors = await self.ask_ranked(await self.ranked_when_met(topic), request, reply)
        if not replies:
            raise no_keeper_error(topic, errors)
        return replies

    async def ask_ranked[S: Struct](
        self, ranked: Sequence[PeerId], request: "KeeperRequest", reply: type[S], *, with_own: bool = True
    ) -> tuple[dict[PeerId, S], list[Dep2pError]]:
        """Return the replies of the first of ``ranked`` that answer, and ``with_own`` that of this node if it is a
        keeper. Spare keepers come last, in a turn of their own. Without any reply, return the errors."""
        errors: list[Dep2pError] = []
        first = self.without_spares(ranked)
        groups = first, [each for each in ranked if each not in first]
        turns = [turn for each in groups for turn in batched(each, self.copies, strict=False)]
        for turn in turns[: _TRIED_MAX // self.copies] or [()]:
            peers = list(dict.fromkeys([*turn, *[self.own] * (self.includes_own and with_own)]))
            replies, failed = await ask_all(peers, lambda peer: self.ask(peer, request, reply))
            if replies:
                return {peer: replies[peer] for peer in peers if peer in replies}, []
            errors += failed
        return {}, errors
