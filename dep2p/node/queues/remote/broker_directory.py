"""The route to another member's queues: a link to the broker among the nodes that share its store."""

import logging
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Final

import trio
from cachetools import FIFOCache

from dep2p.base.flag import Flag
from dep2p.errors import (
    Dep2pError,
    ErrorCode,
    NotOwnerError,
    OverloadedError,
    ProtocolError,
    RequestTimeoutError,
    StreamClosedError,
)
from dep2p.errors.own_removal import own_removal
from dep2p.node.queues.call_watch import waiting_for_member
from dep2p.node.queues.remote.link import LinkAnswer, QueueLink
from dep2p.node.realm.links.link import LinkPool
from dep2p.protocols.queues.admin import AdminReply, AdminRequest, ReadFailoverGroup
from dep2p.protocols.queues.failover_group import FailoverGroup
from dep2p.protocols.queues.wire import frames as wire
from dep2p.protocols.queues.wire.admin import decode_answer, encode_admin, explained_refusal
from dep2p.protocols.rights.member_rights import MemberRights
from dep2p.protocols.wire.frame import encode_frame
from dep2p.types import PeerId, parse_peer_id

logger: logging.Logger = logging.getLogger("dep2p.queues")

_WATCH_S: Final = 1.0
"""The interval for asking a failover group's owner whether it is still the broker."""
_ANSWER_S: Final = 3.0
"""If the owner does not answer within this time, the other nodes are asked."""
_AGAIN_S: Final = 0.25
"""The timeout for a node that was silent before, so that it does not delay the queries to the others."""
_LINK_S: Final = 5.0
"""The timeout for opening a link to one of several nodes, after which another one is tried."""
_USED_S: Final = 60.0
"""A member that this node has not used for this long is no longer watched."""
_ROUTES_MAX: Final = 4_096
_FULL_LINK_S: Final = 1.0
"""A link is full if a refusal takes this long."""
_PAUSE_MIN_S: Final = 0.05


class BrokerRoute:
    """The route to the queues of one member, under the name that the user gave."""

    def __init__(
        self,
        pool: LinkPool[QueueLink],
        rights: MemberRights,
        peer: PeerId,
        counters: Counter[str],
        is_owner: Callable[[], bool],
        allowing_for: Callable[[str, float], float],
    ) -> None:
        self._allowing_for = allowing_for
        self.peer = peer
        """The member, as the user named it."""
        self.failover_group: FailoverGroup = FailoverGroup(peer)
        self.used_s: float = float("-inf")
        self.asked: QueueLink | None = None
        """The link over which the other nodes of the group were asked for."""
        self.silent: QueueLink | None = None
        """The link to an owner that did not answer as the owner; it ends when another node has the queues."""
        self._pool = pool
        self._rights = rights
        self._own = rights.own
        self._counters = counters
        self._is_owner = is_owner

    @property
    def removal(self) -> str | None:
        """Why no broker can be reached ever again: this node, or each node of the group, was removed. Else None."""
        if self._own in self.failover_group.nodes:
            return None
        removals = [self._rights.removal(PeerId(each)) for each in (self.peer, *self.failover_group.nodes)]
        return removals[0] if all(removals) else None

    @property
    def is_here(self) -> bool:
        """Whether this node is in the group, and is the broker of the queues itself now."""
        return self._own in self.failover_group.nodes and self._is_owner()

    @property
    def is_set(self) -> bool:
        """Whether the group has several known nodes."""
        return self.failover_group.is_set

    @property
    def is_shared(self) -> bool:
        """Whether there may be other nodes, now or later."""
        return self.failover_group.is_set or self.failover_group.term > 0

    @property
    def at(self) -> PeerId:
        """The node to ask now."""
        return PeerId(self.failover_group.at(trio.current_time()))

    @property
    def pause_s(self) -> float:
        """Seconds before another try makes sense."""
        return max(_PAUSE_MIN_S, self.failover_group.pause_s(trio.current_time())) if self.is_set else 0.0

    async def get(self, deadline_s: float) -> QueueLink:
        """Return a link to the node to ask. Raises what `LinkPool.get` raises, NotOwnerError when it is this node
        itself, and `own_removal` when this node was removed."""
        self.used_s = trio.current_time()
        if self.is_here:
            raise NotOwnerError(
                "this node is now the broker of these queues: use its own queues instead of a peer's", self._own
            )
        if self.removal and (removal := self._rights.removal(self._own)):
            raise own_removal(removal)
        if self.at == self._own:  # it is on standby
            self.failover_group.failed(self._own, trio.current_time())
        peer = self.at
        if peer == self._own:
            raise StreamClosedError("the other nodes that share the store cannot be reached at the moment")
        if self.is_set:
            deadline_s = min(deadline_s, trio.current_time() + self._allowing_for(peer, _LINK_S))
        try:
            return await self._pool.get(peer, deadline_s)
        except Dep2pError:
            self.failover_group.failed(peer, trio.current_time())
            raise

    def refused(self, link: QueueLink, error: NotOwnerError) -> None:
        """Note that the node at a link is not the owner."""
        self._counters["redirects"] += 1
        self.failover_group.refused(link.peer, error.owner, error.term, _known(error.nodes), trio.current_time())

    async def request(self, frame: Callable[[int], bytes], timeout_s: float) -> LinkAnswer:
        """Ask the owner. While there is none, or it cannot be reached, and the group has other nodes, retry until the
        timeout. A request that was sent to an owner is not sent again.
        """
        deadline_s = trio.current_time() + timeout_s
        while True:
            answer = LinkAnswer()
            try:
                link = await self.get(deadline_s)
            except Dep2pError as error:
                answer.error = error
            else:
                with waiting_for_member(link):
                    answer = await exchange(link, frame, deadline_s, timeout_s, waits_for_bulk=True)
                if isinstance(answer.error, NotOwnerError):
                    self.refused(link, answer.error)
                else:
                    self.failover_group.worked(link.peer)
                    return answer
            if not self.is_set or self.is_here or trio.current_time() + self.pause_s >= deadline_s:
                raise answer.error
            await trio.sleep(self.pause_s)


class BrokerDirectory:
    """The routes to all members whose queues are used here."""

    def __init__(
        self,
        pool: LinkPool[QueueLink],
        rights: MemberRights,
        counters: Counter[str],
        is_owner: Callable[[], bool],
        allowing_for: Callable[[str, float], float],
    ) -> None:
        """``is_owner``: whether this node is the broker of queues that it shares with others."""
        self._pool = pool
        self._rights = rights
        self._counters = counters
        self._is_owner = is_owner
        self._allowing_for = allowing_for
        self._broker_directory: FIFOCache[PeerId, BrokerRoute] = FIFOCache(_ROUTES_MAX)
        self._wake = Flag(trio.Event)

    def to(self, peer: PeerId) -> BrokerRoute:
        """Return the route to the member of that name."""
        broker_route = self._broker_directory.get(peer)
        if broker_route is None:
            broker_route = self._broker_directory[peer] = BrokerRoute(
                self._pool, self._rights, peer, self._counters, self._is_owner, self._allowing_for
            )
        return broker_route

    def linked(self) -> None:
        """Look at the routes: there is a new link."""
        self._wake.set()

    async def run(self) -> None:
        """Keep the brokers of queues in use up to date, until cancelled."""
        while True:
            self._wake.clear()
            now = trio.current_time()
            for broker_route in self._broker_directory.values():
                link = self._pool.links.get(broker_route.at)
                if link is not None and link.is_busy:  # a consumer asks for its link only once
                    broker_route.used_s = now
            used = [
                broker_route for broker_route in self._broker_directory.values() if now - broker_route.used_s < _USED_S
            ]
            async with trio.open_nursery() as nursery:
                for broker_route in used:
                    link = self._pool.ready(broker_route.at) if broker_route.at != self._rights.own else None
                    if broker_route.is_shared or (link is not None and broker_route.asked is not link):
                        nursery.start_soon(self._watch, broker_route, link)
            with trio.move_on_after(_WATCH_S if any(broker_route.is_shared for broker_route in used) else float("inf")):
                await self._wake.wait()

    async def _watch(self, broker_route: BrokerRoute, link: QueueLink | None) -> None:
        group = broker_route.failover_group
        is_owner = False
        if link is not None:
            broker_route.asked = link
            was_owner = group.owner in ("", link.peer)
            is_owner, is_unsure = await self._ask(broker_route, link)
            if is_unsure and was_owner:
                broker_route.silent = link
            elif link is broker_route.silent and not is_unsure:
                broker_route.silent = None
        if not broker_route.is_set:
            return
        if not is_owner:  # nodes on standby know the owner from the store, even when the owner hangs
            async with trio.open_nursery() as nursery:
                for node in group.nodes:
                    if node != self._rights.own and (link is None or node != link.peer):
                        nursery.start_soon(self._ask_other, broker_route, PeerId(node))
        self._leave_replaced(broker_route)

    def _leave_replaced(self, broker_route: BrokerRoute) -> None:
        owner, link = broker_route.failover_group.owner, broker_route.silent
        if link is not None and link.error is None and owner not in ("", link.peer):
            broker_route.silent = None
            logger.warning(
                "the node %s is the broker of the queues that %s hosted; members are redirected there", owner, link.peer
            )
            self._counters["brokers_replaced"] += 1
            # Requests that wait for answers go to the new owner, with the same numbers.
            link.end(
                StreamClosedError(f"the node {owner} is the broker of the queues that {link.peer} hosted"), abort=True
            )

    async def _ask_other(self, broker_route: BrokerRoute, node: PeerId) -> None:
        try:
            link = await self._pool.get(node, trio.current_time() + self._allowing_for(node, _ANSWER_S))
        except Dep2pError:
            return
        with trio.move_on_after(_AGAIN_S if link is broker_route.silent else float("inf")):
            await self._ask(broker_route, link)
        self._leave_replaced(broker_route)

    async def _ask(self, broker_route: BrokerRoute, link: QueueLink) -> tuple[bool, bool]:
        """Ask a node. Return whether it is the owner, or of no group; and whether it does not know the owner, or does
        not answer."""
        request = ReadFailoverGroup()
        payload = encode_admin(request)

        def frame(req_id: int) -> bytes:
            return encode_frame(wire.ADMIN, payload, req_id=req_id)

        try:
            timeout_s = self._allowing_for(link.peer, _ANSWER_S)
            found = reply_of(request, await exchange(link, frame, trio.current_time() + timeout_s, timeout_s))
        except RequestTimeoutError:
            if broker_route.is_set:
                broker_route.failover_group.failed(link.peer, trio.current_time())
            return False, True
        except Dep2pError:
            return not broker_route.is_set, False  # its version has no failover groups, or the link is over
        known = _known(found.nodes)
        broker_route.failover_group.notified(found.owner if found.owner in known else "", found.term, known)
        return found.owner == link.peer or not known, bool(known) and not found.owner


def _known(nodes: Sequence[str]) -> tuple[str, ...]:
    """Return the texts that are peer ids."""
    found: list[str] = []
    for node in nodes:
        try:
            found.append(parse_peer_id(node))
        except ValueError:
            continue
    return tuple(found)


async def exchange(
    link: QueueLink, frame: Callable[[int], bytes], deadline_s: float, timeout_s: float, *, waits_for_bulk: bool = False
) -> LinkAnswer:
    """Send one request over a link and return its answer. Raises RequestTimeoutError, StreamClosedError.

    ``waits_for_bulk``: once sent, it does not time out while it or its answer may still be on its way.
    """
    link.quiet_at(trio.current_time())  # what moved before this request does not count at its deadline
    req_id = link.new_id()
    answered = trio.Event()
    answers: list[LinkAnswer] = []
    overtime: trio.CancelScope | None = None

    def on_answer(answer: LinkAnswer) -> None:
        answers.append(answer)
        answered.set()
        if overtime is not None:
            overtime.cancel()

    link.expect(req_id, on_answer)
    try:
        is_sent = False
        with trio.move_on_at(deadline_s):
            await link.send(frame(req_id))
            is_sent = True
            await answered.wait()
        if waits_for_bulk and is_sent and not answers:
            with trio.CancelScope() as overtime:
                await trio.sleep(min(await _echo(link), timeout_s))  # the request may only now have arrived
                await _echo(link)
    finally:
        link.forget(req_id)
    if not answers:
        raise RequestTimeoutError(f"{link.peer} did not answer within {timeout_s:g} s")
    return answers[0]


async def _echo(link: QueueLink) -> float:
    """Wait until the frames that are on their way have crossed, and return how long that took; 0 if the link is quiet.

    It asks what a broker answers from memory, so that other traffic cannot hide a store that hangs.
    """
    began_s = trio.current_time()
    while True:
        asked_s = trio.current_time()
        if (answer := await _ask_unless_quiet(link)) is None:
            return 0.0
        # A refusal overtakes the answers that wait for room on a full link.
        if not isinstance(answer.error, OverloadedError) or trio.current_time() < asked_s + _FULL_LINK_S:
            return trio.current_time() - began_s


async def _ask_unless_quiet(link: QueueLink) -> LinkAnswer | None:
    req_id, answered, answers, is_sent = link.new_id(), trio.Event(), list[LinkAnswer](), False

    def on_answer(answer: LinkAnswer) -> None:
        answers.append(answer)
        answered.set()

    link.expect(req_id, on_answer)
    try:
        while not answers and (quiet_s := link.quiet_at(trio.current_time())) > trio.current_time():
            with trio.move_on_at(quiet_s):
                if not is_sent:
                    await link.send(encode_frame(wire.ADMIN, encode_admin(ReadFailoverGroup()), req_id=req_id))
                    is_sent = True
                await answered.wait()
    finally:
        link.forget(req_id)
    return answers[0] if answers else None


def reply_of[R: AdminReply](request: AdminRequest[R], answer: LinkAnswer) -> R:
    """Decode the reply of an ANSWER to a request. Raises the refusal, ProtocolError."""
    if answer.error is not None:
        raise explained_refusal(answer.error, getattr(request, "filter", ""))
    if answer.type != wire.ANSWER:
        raise ProtocolError(
            f"unexpected frame type 0x{answer.type:02x} in response to a request", ErrorCode.INVALID_REQUEST
        )
    return decode_answer(request, answer.payload)
