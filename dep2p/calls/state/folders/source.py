"""Serves the blocks of versions to followers, a few at a time.

A thin uplink that is split among ten followers makes all of them wait for ten copies. One that serves a single
follower soon has a helper. So a source begins with one turn, and doubles its turns while its total rate rises, as it
does when the followers' links are the thinner ones.
"""

import hmac
import math
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import suppress
from typing import Final

import anyio

from dep2p.base.flag import Flag
from dep2p.calls.files.steps import next_step
from dep2p.calls.state.folders.disk import on_disk
from dep2p.calls.state.folders.held import HeldVersion
from dep2p.calls.state.folders.types import BlockStream
from dep2p.errors import Dep2pError
from dep2p.protocols.messaging.folder_versions import COUNT_BYTES, SourceAnswer, blocks_in, proof_of

_PIECE_BYTES: Final = 32_768
_TURNS_MAX: Final = 32
_MEASURE_S: Final = 4.0
_MEASURES_MAX: Final = 5
_START_S: Final = 6.0
"""The time for waiting followers to ask again, and for their streams to get going."""
_REST_S: Final = 60.0
_GAIN_MIN: Final = 1.4


class BlockSource:
    """``held`` returns the versions to serve, and ``on_damage`` is called when one has lost a block."""

    def __init__(self, held: Callable[[], Iterable[HeldVersion]], on_damage: Callable[[], None]) -> None:
        self.lacking_answer: SourceAnswer = SourceAnswer.LACKS
        self.delivered_bytes: int = 0
        """What followers have confirmed."""
        self.asked_at_s: float = -math.inf
        """When a follower last asked for a version that it has, or for blocks of one."""
        self._held, self._on_damage = held, on_damage
        self._turns = 1
        self._served: list[anyio.CancelScope] = []
        self._is_awaited = Flag(anyio.Event)

    async def run(self, streams: AsyncIterator[BlockStream]) -> None:
        """Serve until cancelled."""
        async with anyio.create_task_group() as group:
            group.start_soon(self._find_turns)
            async for stream in streams:
                group.start_soon(self._answer, stream)

    async def _rate(self) -> float:
        """Measure for longer on a thin link, where followers confirm a piece only every few seconds."""
        before, rounds = self.delivered_bytes, 0
        while not rounds or (self.delivered_bytes - before < 4 * _PIECE_BYTES and rounds < _MEASURES_MAX):
            await anyio.sleep(_MEASURE_S)
            rounds += 1
        return (self.delivered_bytes - before) / rounds

    async def _find_turns(self) -> None:
        while True:
            await self._is_awaited.wait()
            self._is_awaited.clear()
            base = await self._rate()
            if self._is_awaited.is_set() and self._turns < _TURNS_MAX:
                self._turns *= 2
                await anyio.sleep(_START_S)
                if base and await self._rate() < _GAIN_MIN * base:
                    self._turns = max(1, self._turns // 2)
                    for scope in self._served[self._turns :]:
                        scope.cancel()
                    await self._rest()

    async def _rest(self) -> None:
        """Try no more turns for a while, unless the followers that have them stall."""
        until_s = anyio.current_time() + _REST_S
        while anyio.current_time() < until_s and await self._rate():
            pass

    async def _answer(self, stream: BlockStream) -> None:
        with suppress(Dep2pError), anyio.CancelScope() as scope:  # the follower asks again
            async with stream:
                proofs = ((each, proof_of(each.digest, stream.peer)) for each in self._held())
                if (
                    version := next((v for v, proof in proofs if hmac.compare_digest(proof, stream.body)), None)
                ) is None:
                    await stream.send(self.lacking_answer.value)
                    return
                if not self._served and anyio.current_time() > self.asked_at_s + _REST_S:
                    self._turns = 1
                self.asked_at_s = anyio.current_time()
                if len(self._served) >= self._turns:
                    self._is_awaited.set()
                    await stream.send(SourceAnswer.IS_BUSY.value)
                    return
                self._served.append(scope)
                try:
                    await self._serve(stream, version)
                finally:
                    self._served.remove(scope)

    async def _serve(self, stream: BlockStream, version: HeldVersion) -> None:
        await stream.send(SourceAnswer.SERVES.value + len(version.root).to_bytes(COUNT_BYTES))
        await _send(stream, version.root)
        while (request := await stream.receive()) is not None:
            self.delivered_bytes += int.from_bytes(request[:COUNT_BYTES])
            self.asked_at_s = anyio.current_time()
            reading = (version.read(name) or b"" for name, _ in blocks_in(request[COUNT_BYTES:]))
            is_over = len(request) <= COUNT_BYTES
            while not is_over:
                blocks, is_over = await next_step(reading, len, run=on_disk)
                if not all(blocks):
                    self._on_damage()
                    return
                await _send(stream, b"".join(blocks))


async def _send(stream: BlockStream, data: bytes) -> None:
    for at in range(0, len(data), _PIECE_BYTES):
        await stream.send(data[at : at + _PIECE_BYTES])
