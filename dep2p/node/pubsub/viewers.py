"""Keeps publishers from waiting for a member that subscribes only to show messages, as the dashboard does
(docs/spec/pubsub.md §5.5).

A viewer's record merely says whom to ask. Records lag, so trusting one could skip a program that has just subscribed.
"""

import math
from collections import Counter
from collections.abc import AsyncGenerator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import Final

import trio
from cachetools import FIFOCache

from dep2p.base.topic_patterns import matches
from dep2p.errors import Dep2pError, HandlerError
from dep2p.node.messaging.service import Messaging
from dep2p.node.pubsub.service import PubSub
from dep2p.node.realm.membership import Membership
from dep2p.node.realm.topology import CONNECT_ROUND_TRIPS
from dep2p.protocols.messaging.incoming import Request
from dep2p.protocols.realm.hub_messages import MemberQuery
from dep2p.protocols.realm.statement import TopicGroup
from dep2p.protocols.rights.right_set import RightKind
from dep2p.types import PeerId

_POLL_S: Final = 0.01
VIEWER_NAME: Final = "$dep2p/viewer"
"""The kind under which a record names viewed topics, and the request that asks about one."""
_ONLY_VIEWS: Final = b"\x01"
_ANNOUNCE_TIMEOUT_S: Final = 10.0
_SPREAD_S: Final = 0.5
"""The head start of a viewer's record over its subscription."""
_ASK_TIMEOUT_S: Final = 3.0
_READER_S: Final = 5.0
"""How long a member counts as a reader without another question."""
_ANSWERS_MAX: Final = 4_096


@dataclass(slots=True)
class _ViewerAnswer:
    turn: trio.Lock = field(default_factory=trio.Lock)
    only_views: bool = False
    valid_until: float = -math.inf


class TopicViewers:
    """Announces this node's viewers, and asks other members about theirs."""

    def __init__(self, messaging: Messaging, pubsub: PubSub, membership: Membership) -> None:
        self._messaging = messaging
        self._pubsub = pubsub
        self._membership = membership
        self._names = pubsub.joined.viewed
        self._answers: FIFOCache[tuple[PeerId, str], _ViewerAnswer] = FIFOCache(_ANSWERS_MAX)

    @asynccontextmanager
    async def viewing(self, name: str) -> AsyncGenerator[None]:
        """Join a topic or pattern for a block, once the record that names this node as its viewer is on its way."""
        membership = self._membership
        self._names[name] += 1
        self._pubsub.joined.readers_changed()  # the table of readers needs the head start too
        try:
            fits = name not in membership.announce(VIEWER_NAME, list(self._names))
            with trio.move_on_after(_ANNOUNCE_TIMEOUT_S):
                while fits and name not in self._pubsub.topics_by_name:
                    is_issued = membership.rights.own in membership.offers.readers(TopicGroup(name, VIEWER_NAME))
                    await trio.sleep(_SPREAD_S if is_issued else _POLL_S)
                    if is_issued:
                        break
            joined = self._pubsub.joined.join_name(name)
            joined.viewers += 1
            try:
                yield
            finally:
                joined.viewers -= 1
                self._pubsub.leave(joined)
        finally:
            self._names -= Counter([name])
            self._pubsub.joined.readers_changed()
            membership.announce(VIEWER_NAME, list(self._names))

    async def answer(self, request: Request) -> bytes:
        """Tell a publisher whether only viewers have joined a topic here."""
        if len(request.body) > self._pubsub.params.topic_bytes_max:
            raise HandlerError("the topic is too long")
        topic = request.body.decode(errors="replace")
        if denial := self._membership.rights.denial(request.peer, RightKind.PUBLISH, topic):
            raise HandlerError(str(denial))
        return b"" if self._pubsub.joined.is_joined_by_program(topic) else _ONLY_VIEWS

    async def among(self, peers: Sequence[PeerId], topic: str, *, looks_up: bool = True) -> set[PeerId]:
        """Return those of a topic's subscribers that only view it. One that does not answer counts as a reader."""
        membership, found = self._membership, set[PeerId]()
        if looks_up and peers and membership.topology.hubs():
            await membership.look_up(MemberQuery("group", "", VIEWER_NAME))
        announced = membership.announced(VIEWER_NAME).items()
        for peer in dict.fromkeys(peer for name, some in announced if matches(name, topic) for peer in some):
            if peer in peers and membership.topology.is_reachable(peer) and await self.only_views(peer, topic):
                found.add(peer)
        return found

    async def only_views(self, peer: PeerId, topic: str) -> bool:
        """Ask a member whether it only views a topic. A yes holds only for publishes that began before the question."""
        began_at, answer = trio.current_time(), self._answers.setdefault((peer, topic), _ViewerAnswer())
        async with answer.turn:  # concurrent publishes share a question, and keep their order
            if began_at > answer.valid_until:
                asked_at, said = trio.current_time(), b""
                timeout_s = self._membership.topology.timeout_s(_ASK_TIMEOUT_S, CONNECT_ROUND_TRIPS, peer)
                with suppress(Dep2pError):
                    said = await self._messaging.request(peer, VIEWER_NAME, topic.encode(), timeout_s=timeout_s)
                answer.only_views = said == _ONLY_VIEWS
                answer.valid_until = asked_at if answer.only_views else trio.current_time() + _READER_S
            return answer.only_views
