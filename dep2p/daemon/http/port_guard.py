"""Admits only those connections to a loopback port that have read its private file."""

import contextlib
import hmac
from collections.abc import Awaitable, Callable
from typing import Final

import trio

from dep2p.base.files.port_file import SECRET_BYTES, PortFile

_TIMEOUT_S: Final = 10.0
_WAITING_MAX: Final = 256


class PortGuard:
    """A handler of connections. A newcomer replaces the oldest silent one, so no other user can shut the owner out."""

    def __init__(self, file: PortFile, handle: Callable[[trio.SocketStream], Awaitable[None]]) -> None:
        self._file = file
        self._handle = handle
        self._waiting: list[trio.CancelScope] = []

    async def __call__(self, stream: trio.SocketStream) -> None:
        if await self._is_owner(stream):
            await self._handle(stream)

    async def _is_owner(self, stream: trio.SocketStream) -> bool:
        if len(self._waiting) >= _WAITING_MAX:
            self._waiting[-_WAITING_MAX].cancel()
        self._waiting.append(scope := trio.move_on_after(_TIMEOUT_S))
        try:
            with scope, contextlib.suppress(trio.BrokenResourceError):
                given = b""
                while len(given) < SECRET_BYTES and (piece := await stream.receive_some(SECRET_BYTES - len(given))):
                    given += piece
                if hmac.compare_digest(given, self._file.of_client):
                    await stream.send_all(self._file.of_daemon)
                    return True
        finally:
            self._waiting.remove(scope)
        return False
