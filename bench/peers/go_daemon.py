"""go-libp2p as Python programs use it: each end talks to a p2pd of its own over Unix sockets."""

import asyncio
from collections import deque
from pathlib import Path

from bench.peers.libraries import Arrived, Library
from dep2p.base.encoding.protobuf import ProtoReader, encode_field
from dep2p.base.encoding.varint import encode_varint

_IDENTIFY, _CONNECT, _STREAM_OPEN, _STREAM_HANDLER, _PUBSUB = 0, 1, 2, 3, 8
_PEERS_OF_TOPIC, _PUBLISH, _SUBSCRIBE = 1, 2, 3
_UNIX_MULTIADDR = 400
_READ_BYTES = 1_048_576
_ASK, _ONE_WAY, _TOPIC = b"/bench/ask", b"/bench/one", b"bench"
_OK = b"\x08\x00"


def control_socket(keys: Path, address: str, role: str) -> Path:
    """The socket of the daemon of one end."""
    return keys / f"{role}-{address.rpartition(':')[2]}"


def _typed(kind: int, rest: bytes = b"") -> bytes:
    return bytes((0x08, kind)) + rest


def _framed(data: bytes) -> bytes:
    return encode_varint(len(data)) + data


def _field(message: bytes, number: int) -> bytes:
    fields = ProtoReader(message, 0, len(message))
    while fields.next():
        if fields.number == number:
            return fields.bytes_(len(message))
        fields.skip()
    return b""


async def _frame(reader: asyncio.StreamReader) -> bytes:
    size = shift = 0
    while (byte := (await reader.readexactly(1))[0]) & 0x80:
        size, shift = size | (byte & 0x7F) << shift, shift + 7
    return await reader.readexactly(size | byte << shift)


async def _answer(reader: asyncio.StreamReader) -> bytes:
    answer = await _frame(reader)
    if not answer.startswith(_OK):
        raise ValueError(f"p2pd refused: {answer!r}")
    return answer


class GoStreams(Library):
    """One libp2p stream for all requests, which are answered in order, and one for one-way messages."""

    title = "go-libp2p streams, with both p2pd"
    lacks: tuple[str, ...] = ("pubsub",)

    async def _call(self, request: bytes) -> tuple[bytes, asyncio.StreamReader, asyncio.StreamWriter]:
        reader, writer = await asyncio.open_unix_connection(self._socket, limit=_READ_BYTES)
        writer.write(_framed(request))
        return await _answer(reader), reader, writer

    async def _ask_daemon(self, request: bytes) -> bytes:
        answer, _, writer = await self._call(request)
        writer.close()
        return answer

    async def _identify(self, role: str) -> bytes:
        """Wait for the daemon; return its id and addresses, as a request to connect takes them."""
        self._socket = control_socket(self._keys, self._address, role)
        while True:
            try:
                return _field(await self._ask_daemon(_typed(_IDENTIFY)), 4)
            except FileNotFoundError, ConnectionRefusedError:
                await asyncio.sleep(0.05)

    async def _reply(self, request: bytes) -> bytes:
        return request

    async def serve(self, arrived: Arrived) -> None:
        async def take(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            is_asked = _field(await _frame(reader), 3) == _ASK
            while True:
                message = await _frame(reader)
                if is_asked:
                    writer.write(_framed(await self._reply(message)))
                else:
                    arrived(len(message))

        (self._keys / "p2pd").write_bytes(await self._identify("server"))
        path = control_socket(self._keys, self._address, "handler")
        self._server = await asyncio.start_unix_server(take, path, limit=_READ_BYTES)
        handler = encode_field(1, encode_varint(_UNIX_MULTIADDR) + _framed(bytes(path)))
        handler += encode_field(2, _ASK) + encode_field(2, _ONE_WAY) + b"\x18\x00"  # balanced: false
        await self._ask_daemon(_typed(_STREAM_HANDLER, encode_field(4, handler)))

    async def connect(self) -> None:
        def opening(protocol: bytes) -> bytes:
            return _typed(_STREAM_OPEN, encode_field(3, encode_field(1, _field(server, 1)) + encode_field(2, protocol)))

        async def take_answers() -> None:
            while True:
                answer = await _frame(answers)
                self._waiting.popleft().set_result(answer)

        await self._identify("client")
        server = (self._keys / "p2pd").read_bytes()
        await self._ask_daemon(_typed(_CONNECT, encode_field(2, server)))
        _, answers, self._requests = await self._call(opening(_ASK))
        _, _, self._messages = await self._call(opening(_ONE_WAY))
        self._waiting = deque[asyncio.Future[bytes]]()
        self._start(take_answers())

    async def ask(self, data: bytes) -> object:
        self._waiting.append(answer := asyncio.Future[bytes]())
        self._requests.write(_framed(data))
        return await answer

    async def send(self, data: bytes) -> None:
        self._messages.write(_framed(data))
        await self._messages.drain()


def _about_topic(kind: int, rest: bytes = b"") -> bytes:
    return _typed(_PUBSUB, encode_field(8, _typed(kind, encode_field(2, _TOPIC) + rest)))


class GoGossipSub(GoStreams):
    """go drops what its queues of 32 do not hold, so the publisher waits for the subscriber after each window."""

    title = "go-libp2p GossipSub, signed, with both p2pd"
    lacks = ("request-1", "request-64", "notify", "bulk")
    _WINDOW_ITEMS = 30
    _count = 0

    async def serve(self, arrived: Arrived) -> None:
        async def take() -> None:
            while True:
                arrived(len(_field(await _frame(messages), 2)))
                self._count += 1
                if not self._count % self._WINDOW_ITEMS:
                    self._windows.release()

        self._windows = asyncio.Semaphore(0)
        await super().serve(arrived)
        _, messages, self._subscription = await self._call(_about_topic(_SUBSCRIBE))
        self._start(take())

    async def _reply(self, request: bytes) -> bytes:
        if not request:
            await self._windows.acquire()
        return request

    async def connect(self) -> None:
        await super().connect()
        while not _field(await self._ask_daemon(_about_topic(_PEERS_OF_TOPIC)), 7):  # noqa: ASYNC110  (p2pd has no event)
            await asyncio.sleep(0.05)
        _, self._receipts, self._publishes = await self._call(_typed(_IDENTIFY))

    async def send(self, data: bytes) -> None:
        self._publishes.write(_framed(_about_topic(_PUBLISH, encode_field(3, data))))
        self._count += 1
        if not self._count % self._WINDOW_ITEMS:
            await self.ask(b"")
            for _ in range(self._WINDOW_ITEMS):
                await _answer(self._receipts)
