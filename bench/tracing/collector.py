"""The third process of trace/overhead/collected: a member that collects the traces of the two that are measured."""

import tempfile
from contextlib import AsyncExitStack
from typing import Final

import trio

from bench.messaging.worker import run_worker
from dep2p import CollectedMember, Node, Realm
from dep2p.node.wiring.validation import split_addr

_EVERY_S: Final = 0.25
"""Far below the default, so that the cost of a round's events falls into that round."""


class CollectorCommands:
    """The commands of the process."""

    def __init__(self, _side: str, stack: AsyncExitStack) -> None:
        self._stack = stack
        self._members: dict[str, CollectedMember] = {}

    async def hello(self) -> dict[str, object]:
        """The process is ready."""
        return {}

    async def collect(self, secret: str, addresses: list[str]) -> dict[str, object]:
        """Join the realm, and collect from its members until the process ends."""
        folder = self._stack.enter_context(tempfile.TemporaryDirectory(prefix="dep2p-bench-collected-"))
        realm = Realm.from_psk(bytes.fromhex(secret), "bench")
        node = await self._stack.enter_async_context(Node.open(realm))
        for peer, addr in map(split_addr, addresses):
            await node.membership().connect(peer, [addr])
        nursery = await self._stack.enter_async_context(trio.open_nursery())
        self._stack.callback(nursery.cancel_scope.cancel)
        nursery.start_soon(lambda: node.tracer.collect(folder, every_s=_EVERY_S, on_change=self._note))
        return {}

    def _note(self, now: CollectedMember) -> None:
        self._members[now.member.peer] = now

    async def caught_up(self, events: int) -> dict[str, object]:
        """Wait until that many events are in the folder."""
        while sum(each.events for each in self._members.values()) < events:  # noqa: ASYNC110
            await trio.sleep(_EVERY_S)
        return {}


if __name__ == "__main__":
    run_worker("bench.tracing.collector", CollectorCommands)
