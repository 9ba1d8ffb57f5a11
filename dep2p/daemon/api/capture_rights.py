"""Checks a token against the topics that a queue captures.

Another broker sees only this node's certificate, so the daemon asks it what the queue captures.
"""

from collections.abc import Sequence
from typing import Final

import trio

from dep2p.daemon.api.context import Control
from dep2p.daemon.api.queue_choice import broker_queues
from dep2p.daemon.tokens import IssuedToken
from dep2p.errors import QueueNotFoundError
from dep2p.protocols.queues.failover_group import NODES_MAX
from dep2p.protocols.rights.captured_topics import lacked_topic_right
from dep2p.protocols.rights.right_set import RightKind
from dep2p.types import PeerId
lazy from dep2p.protocols.capture.wire import CAPTURE_KINDS

_REMEMBER_S: Final = 2.0
"""How long to cache another broker's answer that a queue captures nothing. A busy program asks once in this time."""
_REMEMBERED_MAX: Final = 1_024


async def require_captured_topics(
    token: IssuedToken, control: Control, kinds: Sequence[RightKind], queue: str, realm: str | None, peer: str | None
) -> None:
    """Raises AccessDeniedError if the queue captures topics that the token must not reach through these ``kinds``.

    ``realm`` and ``peer`` choose the broker. Raises what a call to that broker raises.
    """
    lacked = lacked_topic_right(token.rights, kinds, queue)
    if lacked is None or (realm is None and peer is None):  # only the queues of a realm can capture
        return
    peer = peer or await control.node.queues.of(realm or None).owner_of(queue)
    place, now = (lacked, realm, peer, queue), trio.current_time()
    until_s = token.plain_queues.get(place)
    # An old answer counts while its broker is down: the shards of a distributed queue work without their controller.
    if until_s is not None and (now < until_s or not _running(control, realm, peer or "")):
        return
    if lacked is RightKind.PUBLISH and peer is not None and not _is_capturing_now(control, realm, peer):
        captured = ""  # a publish may have to wait for an absent broker, so it must not fail at this question
    else:
        captured = await captured_topics(control, queue, realm, peer)
    token.plain_queues.pop(place, None)
    token.require_captured(kinds, queue, captured)
    if peer is not None and not captured:
        if len(token.plain_queues) >= _REMEMBERED_MAX:
            token.plain_queues.clear()
        token.plain_queues[place] = now + _REMEMBER_S


async def require_capture(
    token: IssuedToken, control: Control, queue: str, pattern: str, realm: str | None, peer: str | None
) -> None:
    """Raises AccessDeniedError unless the token may create a queue that captures ``pattern``, or that queue exists."""
    if token.rights.allows(RightKind.SUBSCRIBE, pattern):
        return
    try:
        captured = await captured_topics(control, queue, realm, peer)
    except QueueNotFoundError:
        captured = ""
    if captured != pattern:
        token.require(RightKind.SUBSCRIBE, pattern)


async def captured_topics(control: Control, queue: str, realm: str | None, peer: str | None) -> str:
    """Return the topic or pattern that a queue of ``peer`` or of this node captures, or an empty text. Raises what
    `Queues.info` raises."""
    engine = control.node.queues.ownership.engine_if_here
    if peer is None and engine is not None and not any(each.name == queue for each in engine.registry.capturing):
        return ""
    if peer is None and realm is not None:
        peer = control.node.peer_id
    return (await (await broker_queues(control, realm, peer)).info(queue)).options.capture


def _running(control: Control, realm: str | None, peers: str) -> list[PeerId]:
    """Return those of the brokers that are this node, or are up."""
    members = control.node.membership(realm or None)
    brokers = (control.peer(each, realm or None) for each in peers.split(",", NODES_MAX)[:NODES_MAX])
    return [each for each in brokers if each == control.node.peer_id or members.is_up(each)]


def _is_capturing_now(control: Control, realm: str | None, peers: str) -> bool:
    """Return whether one of the brokers is this node, or is up and announces a capture."""
    members = control.node.membership(realm or None)
    announcing = (peer for kind in CAPTURE_KINDS.values() for each in members.announced(kind).values() for peer in each)
    return not {control.node.peer_id, *announcing}.isdisjoint(_running(control, realm, peers))
