"""/ipfs/ping/1.0.0: the server, and a client that has one stream for each peer.

The specification allows a dialer one ping stream for each peer, over all its connections. go-libp2p tolerates a second
one and resets the third. Rules: https://github.com/libp2p/specs/blob/master/ping/ping.md.
"""

from collections.abc import Generator
from contextlib import contextmanager, suppress
from weakref import WeakKeyDictionary

import trio

from dep2p.base.seams import entropy
from dep2p.base.token_bucket import TokenBucket
from dep2p.errors import RequestTimeoutError, StreamClosedError
from dep2p.host.counters import Counters
from dep2p.host.interface import ByteStream, Connection
from dep2p.types import PeerId

PING = "/ipfs/ping/1.0.0"
PING_BYTES = 32
_PING_IDLE_S = 120.0
_PING_UNREAD_S = 10.0
"""The timeout for a peer to read the replies to its pings. Meanwhile a whole window of pings is held in memory."""
_PING_STREAMS_MAX = 8
"""Ping streams of one connection at most."""
_PINGS_BURST = 32.0
_PINGS_PER_S = 8.0
"""The rate limit for answering one connection's pings; others wait. libp2p nodes send one every few seconds."""
OTHER_CONNECTION_WAIT_S = 1.0
"""The longest wait for a ping on another connection of the peer. That connection may be dead."""


class _Pings:
    """The pings of one connection."""

    __slots__ = ("bucket", "streams")

    def __init__(self) -> None:
        self.streams = 0
        self.bucket = TokenBucket(_PINGS_PER_S, _PINGS_BURST)


class PingServer:
    """Echoes pings; what a peer can make it hold and do is bounded in streams, time and pings a second."""

    def __init__(self, counters: Counters) -> None:
        self._counters = counters
        self._pings: WeakKeyDictionary[Connection, _Pings] = WeakKeyDictionary()

    async def serve(self, stream: ByteStream) -> None:
        """Echo 32 bytes at a time until the peer closes, says nothing for two minutes, or does not read.

        Above the rate of its connection an answer waits, and with it all that the peer sends behind it.
        """
        pings = self._pings.setdefault(stream.connection, _Pings())
        if pings.streams >= _PING_STREAMS_MAX:
            self._counters.add("ping_stream_refused")
            stream.reset()
            return
        pings.streams += 1
        try:
            await self._echo(stream, pings.bucket)
        except trio.TooSlowError, StreamClosedError:
            stream.reset()
        finally:
            pings.streams -= 1

    async def _echo(self, stream: ByteStream, bucket: TokenBucket) -> None:
        buffer = b""
        while True:
            with trio.fail_after(_PING_IDLE_S):
                data = await stream.read(PING_BYTES - len(buffer))
            if not data:
                await stream.close()
                return
            buffer += data
            if len(buffer) == PING_BYTES:
                wait_s = bucket.wait_s(trio.current_time())
                bucket.spend()
                if wait_s:
                    self._counters.add("pings_delayed")
                    await trio.sleep(wait_s)
                stream.write_nowait(buffer, urgent=True)
                with trio.fail_after(_PING_UNREAD_S):
                    await stream.drain(PING_BYTES)
                buffer = b""


class _Pinger:
    """Sends the pings of one connection, one at a time."""

    def __init__(self, connection: Connection) -> None:
        self.users = 0
        self.callers = 0
        """Pings in progress or waiting for the lock. They are users, and so is each `PingClient.keep_stream`."""
        self.idle = trio.Event()
        self._connection = connection
        self._stream: ByteStream | None = None
        self._lock = trio.Lock()
        self._answers = 0
        self._rtt_s = 0.0

    async def ping(self, timeout_s: float) -> float:
        """Return round-trip seconds. Callers that wait together share one answer."""
        answers = self._answers
        self.callers += 1
        try:
            async with self._lock:
                if self._answers == answers:
                    self._rtt_s = await self._measure(timeout_s)
                    self._answers += 1
                if self.users == 1 and self._stream is not None:
                    await self._stream.close()
                    self._stream = None
                return self._rtt_s
        finally:
            self.callers -= 1
            if not self.callers:
                self.idle.set()
                self.idle = trio.Event()

    async def _measure(self, timeout_s: float) -> float:
        if self._stream is not None:
            with suppress(StreamClosedError):  # go-libp2p ends a ping stream that is idle for some seconds
                return await self._round_trip(self._stream)
        self._stream = await self._connection.open_stream(PING, timeout_s=timeout_s)
        return await self._round_trip(self._stream)

    async def _round_trip(self, stream: ByteStream) -> float:
        payload, answer = entropy.token_bytes(PING_BYTES), b""
        sent_s = trio.current_time()
        try:
            stream.write_nowait(payload, urgent=True)
            while len(answer) < PING_BYTES:
                data = await stream.read(PING_BYTES - len(answer))
                if not data:
                    raise StreamClosedError(f"{self._connection.peer} closed the ping stream without an answer")
                answer += data
            if answer != payload:
                raise StreamClosedError(f"{self._connection.peer} answered a ping with other bytes")
        except BaseException:
            self.drop_stream()  # a late answer must not reach the next ping
            raise
        return trio.current_time() - sent_s

    def drop_stream(self) -> None:
        """Reset the stream, if there is one."""
        if self._stream is not None:
            self._stream.reset()
            self._stream = None


class PingClient:
    """Sends all pings of a host: liveness probes, probes of duplicate connections, and those that users ask for."""

    def __init__(self) -> None:
        self._pingers: dict[PeerId, dict[Connection, _Pinger]] = {}

    async def ping(self, connection: Connection, timeout_s: float) -> float:
        """Return round-trip seconds. Raises RequestTimeoutError, StreamClosedError, ProtocolNotSupportedError.

        The timeout starts after the wait for the peer's other connections, which says nothing about this one.
        """
        with self._use(connection) as pinger:
            await self._take_turn(connection)
            with trio.move_on_after(timeout_s):
                return await pinger.ping(timeout_s)
        raise RequestTimeoutError(f"{connection.peer} did not answer a ping within {timeout_s:g} s")

    @contextmanager
    def keep_stream(self, connection: Connection) -> Generator[None]:
        """Keep the connection's stream open between pings, until another connection of the peer needs one."""
        with self._use(connection):
            yield

    async def _take_turn(self, connection: Connection) -> None:
        with trio.move_on_after(OTHER_CONNECTION_WAIT_S):
            while busy := [other for other in self._others(connection) if other.callers]:
                await busy[0].idle.wait()
        for other in self._others(connection):
            if not other.callers:
                other.drop_stream()

    def _others(self, connection: Connection) -> list[_Pinger]:
        return [pinger for other, pinger in self._pingers[connection.peer].items() if other is not connection]

    @contextmanager
    def _use(self, connection: Connection) -> Generator[_Pinger]:
        of_peer = self._pingers.setdefault(connection.peer, {})
        pinger = of_peer[connection] = of_peer.get(connection) or _Pinger(connection)
        pinger.users += 1
        try:
            yield pinger
        finally:
            pinger.users -= 1
            if not pinger.users:
                pinger.drop_stream()
                del of_peer[connection]
                if not of_peer:
                    del self._pingers[connection.peer]
