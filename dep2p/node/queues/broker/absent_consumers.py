"""Frees the partitions of exclusive consumers that have ended, before their leases expire.

A consumer that could not unsubscribe, or that a restored store brought back, has no link. The broker asks its node
(`OwnConsumers`) once a second. Without an answer that says "gone", the lease decides.
"""

import logging
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, NamedTuple

import trio

from dep2p.errors import Dep2pError
from dep2p.node.queues.broker.interfaces import OperatingEngine
from dep2p.node.queues.own_consumers import OwnConsumers
from dep2p.protocols.queues.exclusive_channel import ExclusiveChannel
from dep2p.protocols.queues.operations.consumers import CONSUMERS_MAX, CheckConsumers

logger: logging.Logger = logging.getLogger("dep2p.queues")

_CHECK_S: Final = 1.0
_ANSWER_S: Final = 3.0
_PEER_LABEL: Final = "peer "


def peer_label(peer: str) -> str:
    """Return the start of the labels of a member's consumers. A group stores the labels."""
    return _PEER_LABEL + peer


class _Absent(NamedTuple):
    channel: ExclusiveChannel
    member: bytes
    until: float
    """The end of its lease when the question was asked; a heartbeat moves it."""


class AbsentConsumers:
    """The watch of one engine. It has a task only while a channel has a member without a link."""

    def __init__(self, engine: OperatingEngine, own: OwnConsumers, brokers: Callable[[], Sequence[str]]) -> None:
        self.own: OwnConsumers = own
        self.brokers: Callable[[], Sequence[str]] = brokers
        """The nodes that share the store: a stored local consumer may be of any of them."""
        self._engine = engine
        self._channels: dict[ExclusiveChannel, None] = {}
        self._asking: dict[tuple[str, str], None] = {}

    def watch(self, channel: ExclusiveChannel) -> None:
        """Look after a loaded channel that may have members without a link."""
        if channel.absent_members(self._engine.now()):
            if self._channels or self._engine.start_soon(self._run, "checking absent consumers"):
                self._channels[channel] = None

    async def _run(self) -> None:
        try:
            while True:
                for (realm, node), absent in self._check_own().items():
                    if (realm, node) not in self._asking:
                        self._asking[realm, node] = None
                        self._engine.start_soon(partial(self._ask, realm, node, absent), "checking absent consumers")
                if not self._channels:
                    return
                await trio.sleep(_CHECK_S)
        finally:
            self._channels.clear()

    def _check_own(self) -> dict[tuple[str, str], list[_Absent]]:
        """Remove this node's consumers that are gone. Returns those to ask about, by realm and node."""
        asked: dict[tuple[str, str], list[_Absent]] = {}
        for channel in list(self._channels):
            members = channel.absent_members(self._engine.now())
            if not members:
                del self._channels[channel]
            for name, member in members.items():
                absent = _Absent(channel, name, member.until)
                is_remote = member.label.startswith(_PEER_LABEL)
                for node in member.label.split()[1:2] if is_remote else self.brokers() or [self.own.peer]:
                    if node == self.own.peer:
                        self._judge(absent, self.own.gone_s(channel.queue.name, name))
                    else:
                        asked.setdefault((channel.queue.namespace, node), []).append(absent)
        return asked

    async def _ask(self, realm: str, node: str, absent: list[_Absent]) -> None:
        try:
            for start in range(0, len(absent), CONSUMERS_MAX):
                batch = absent[start : start + CONSUMERS_MAX]
                request = CheckConsumers(consumers=tuple((each.channel.queue.name, each.member) for each in batch))
                if (reach := self._engine.realms.get(realm)) is None:
                    return
                with trio.fail_after(_ANSWER_S):
                    reply = await reach.ask_node(node, request)
                for each, gone_s in zip(batch, reply.gone_s, strict=False):
                    self._judge(each, gone_s)
        except (Dep2pError, ValueError, trio.TooSlowError) as error:
            logger.debug("%s cannot say whether its consumers have ended: %r", node, error)
        finally:
            del self._asking[realm, node]

    def _judge(self, absent: _Absent, gone_s: float) -> None:
        engine, channel = self._engine, absent.channel
        engine.registry.at(engine.wall_us())
        if channel.remove_gone(absent.member, absent.until, gone_s, engine.now()):
            logger.info("a consumer of %r, channel %r, has ended at its node", channel.queue.name, channel.name)
            engine.changed()
