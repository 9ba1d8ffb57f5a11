"""The loop of a handler, which raises an error when the realm stops sending to it."""

from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager

import trio

from dep2p.calls.credentials import RealmChoice
from dep2p.errors import AccessDeniedError
from dep2p.node.realm.rights.roster import NodeRoster


class _DeniableChannel[T](trio.abc.ReceiveChannel[T]):
    def __init__(self, send: trio.MemorySendChannel[T], receive: trio.MemoryReceiveChannel[T]) -> None:
        self._send = send
        self._receive = receive
        self._denial: AccessDeniedError | None = None

    def deny(self, denial: AccessDeniedError) -> None:
        self._denial = self._denial or denial
        self._send.close()

    async def receive(self) -> T:
        try:
            return await self._receive.receive()
        except trio.EndOfChannel:
            if self._denial is None:
                raise
        raise self._denial

    async def aclose(self) -> None:
        await self._receive.aclose()


@asynccontextmanager
async def until_denied[T](
    roster: NodeRoster,
    realm: RealmChoice,
    send: trio.MemorySendChannel[T],
    receive: trio.MemoryReceiveChannel[T],
    *,
    service: str | None = None,
) -> AsyncGenerator[AsyncIterator[T]]:
    """Yield the items of a channel. After the last one, iterating raises the error of `NodeRoster.watch_serving`."""
    async with _DeniableChannel(send, receive) as channel:
        unwatch = roster.watch_serving(realm, service, channel.deny)
        try:
            yield channel
        finally:
            unwatch()
