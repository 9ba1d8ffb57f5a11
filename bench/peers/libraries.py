"""Requests and one-way messages by other libraries. They are optional, so protocols describe their objects."""

import asyncio
import json
import ssl
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Coroutine
from functools import cached_property
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Protocol

Arrived = Callable[[int], None]
"""Called with the bytes of one-way messages that have come."""


class Library(ABC):
    """One end. ``keys`` is a directory that both ends share, with an authority and a certificate."""

    title: str
    lacks: tuple[str, ...] = ()
    """Works for which it has no means."""

    def __init__(self, module: str, keys: Path, address: str) -> None:
        self._module_name = module
        self._keys = keys
        self._address = address
        self._tasks: set[asyncio.Task[None]] = set()

    @cached_property
    def _module(self) -> ModuleType:
        return import_module(self._module_name)

    def _start(self, work: Coroutine[None, None, None]) -> None:
        self._tasks.add(task := asyncio.create_task(work))
        task.add_done_callback(self._tasks.discard)

    @abstractmethod
    async def serve(self, arrived: Arrived) -> None: ...

    @abstractmethod
    async def connect(self) -> None: ...

    @abstractmethod
    async def ask(self, data: bytes) -> object: ...

    @abstractmethod
    async def send(self, data: bytes) -> None: ...

    async def ask_alone(self, data: bytes) -> object:
        """Ask while no other request is open; it may block."""
        return await self.ask(data)


class _ZenohBytes(Protocol):
    def to_bytes(self) -> bytes: ...


class _ZenohMessage(Protocol):
    """A sample, a query or a reply."""

    payload: _ZenohBytes
    ok: "_ZenohMessage"

    def reply(self, key: str, payload: bytes, /) -> None: ...


class Zenoh(Library):
    """Two peers. Shared memory is off: it does not reach another machine."""

    title = "zenoh, mutual TLS"

    def _open(self, role: str) -> None:
        tls = {"root_ca_certificate": str(self._keys / "ca.pem"), "enable_mtls": True}
        tls |= {f"{role}_private_key": str(self._keys / "own.key"), f"{role}_certificate": str(self._keys / "own.pem")}
        settings: dict[str, object] = {
            "scouting": {"multicast": {"enabled": False}},
            "transport": {"shared_memory": {"enabled": False}, "link": {"tls": tls}},
            "listen": {"endpoints": ()},
            role: {"endpoints": [f"tls/{self._address}"]},
        }
        self._session = self._module.open(self._module.Config.from_json5(json.dumps(settings)))

    def _direct(self, call: Callable[[_ZenohMessage], object]) -> object:
        return self._module.handlers.Callback(call, indirect=False)  # else each handler gets a thread

    async def serve(self, arrived: Arrived) -> None:
        def count(sample: _ZenohMessage) -> None:
            arrived(len(sample.payload.to_bytes()))

        self._open("listen")
        self._session.declare_subscriber("one", count)
        self._session.declare_queryable("ask", self._direct(lambda query: query.reply("ask", query.payload.to_bytes())))

    async def connect(self) -> None:
        self._open("connect")
        self._publisher = self._session.declare_publisher(
            "one", congestion_control=self._module.CongestionControl.BLOCK
        )

    async def ask_alone(self, data: bytes) -> object:
        return self._session.get("ask", payload=data).recv().ok.payload.to_bytes()

    async def ask(self, data: bytes) -> object:
        answer = asyncio.Future[bytes]()
        soon = answer.get_loop().call_soon_threadsafe
        self._session.get(
            "ask", self._direct(lambda reply: soon(answer.set_result, reply.ok.payload.to_bytes())), payload=data
        )
        return await answer

    async def send(self, data: bytes) -> None:
        self._publisher.put(data)


class _NatsMessage(Protocol):
    reply: str
    data: bytes

    async def respond(self, data: bytes, /) -> None: ...


class Nats(Library):
    """Both ends are clients of a server, which reads all messages."""

    title = "NATS, mutual TLS, with its server"
    _WINDOW_BYTES = 4_194_304
    _sent_bytes = 0

    async def serve(self, arrived: Arrived) -> None:
        async def take(message: _NatsMessage) -> None:
            if message.reply:
                await message.respond(message.data)
            else:
                arrived(len(message.data))

        await self.connect()
        await self._client.subscribe("bench", cb=take)
        await self._client.flush()

    async def connect(self) -> None:
        context = ssl.create_default_context(cafile=self._keys / "ca.pem")
        context.load_cert_chain(self._keys / "own.pem", self._keys / "own.key")
        self._client = await self._module.connect(f"tls://{self._address}", tls=context)

    async def ask(self, data: bytes) -> object:
        return (await self._client.request("bench", data, timeout=60)).data

    async def send(self, data: bytes) -> None:
        await self._client.publish("bench", data)
        self._sent_bytes += len(data)
        if self._sent_bytes > self._WINDOW_BYTES:  # NATS has no back-pressure: it drops what a subscriber is behind
            self._sent_bytes = 0
            await self.ask(b"")


class ZeroMq(Library):
    """Two DEALER sockets, which hold a sender back where PUB drops. The first byte tells requests from the rest."""

    title = "ZeroMQ, CURVE, any client"

    def _open(self) -> None:
        self._socket = import_module("zmq.asyncio").Context.instance().socket(self._module.DEALER)
        self._public, self._socket.curve_secretkey = self._module.curve_keypair()
        self._socket.curve_publickey = self._public

    async def serve(self, arrived: Arrived) -> None:
        async def take() -> None:
            while True:
                message = await self._socket.recv()
                if message[0]:
                    await self._socket.send(message[1:])
                else:
                    arrived(len(message) - 1)

        self._open()
        (self._keys / "curve").write_bytes(self._public)
        self._socket.curve_server = True
        self._socket.bind(f"tcp://{self._address}")
        self._start(take())

    async def connect(self) -> None:
        self._open()
        self._socket.curve_serverkey = (self._keys / "curve").read_bytes()
        self._socket.connect(f"tcp://{self._address}")

    async def ask(self, data: bytes) -> object:
        await self._socket.send(b"\x01" + data)
        return await self._socket.recv()  # answers come in order, and readers wait in order

    async def send(self, data: bytes) -> None:
        await self._socket.send(b"\x00" + data)


class Grpc(Library):
    """Unary calls and one client stream, of plain bytes."""

    title = "grpc.aio, mutual TLS"
    lacks = ("pubsub",)

    def _credentials(self) -> list[bytes]:
        return [(self._keys / name).read_bytes() for name in ("ca.pem", "own.key", "own.pem")]

    async def serve(self, arrived: Arrived) -> None:
        async def echo(data: bytes, _context: object) -> bytes:
            return data

        async def count(messages: AsyncIterator[bytes], _context: object) -> bytes:
            async for message in messages:
                arrived(len(message))
            return b""

        grpc, (authority, key, own) = self._module, self._credentials()
        methods = {"ask": grpc.unary_unary_rpc_method_handler(echo), "one": grpc.stream_unary_rpc_method_handler(count)}
        self._server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("bench", methods)])
        self._server.add_secure_port(self._address, grpc.ssl_server_credentials([(key, own)], authority, True))
        await self._server.start()

    async def connect(self) -> None:
        credentials = self._module.ssl_channel_credentials(*self._credentials())
        channel = self._module.aio.secure_channel(self._address, credentials, [("grpc.enable_http_proxy", 0)])
        self._ask, self._stream = channel.unary_unary("/bench/ask"), channel.stream_unary("/bench/one")()

    async def ask(self, data: bytes) -> object:
        return await self._ask(data)

    async def send(self, data: bytes) -> None:
        await self._stream.write(data)


class _IrohStream(Protocol):
    """A stream, or one of its two directions."""

    def send(self) -> "_IrohStream": ...
    def recv(self) -> "_IrohStream": ...
    async def read(self, bytes_max: int, /) -> bytes: ...
    async def read_to_end(self, bytes_max: int, /) -> bytes: ...
    async def write_all(self, data: bytes, /) -> None: ...
    async def finish(self) -> None: ...


class _IrohConnection(Protocol):
    async def accept_uni(self) -> _IrohStream: ...


class Iroh(Library):
    """A QUIC stream for each request, and one without frames for all one-way messages."""

    title = "iroh, QUIC"
    lacks = ("pubsub",)
    _READ_BYTES = 1_048_576

    async def _bind(self, address: str) -> None:
        options = self._module.EndpointOptions(
            preset=self._module.preset_minimal(), bind_addr=address, alpns=[b"bench"]
        )
        self._endpoint = await self._module.Endpoint.bind(options)

    async def serve(self, arrived: Arrived) -> None:
        async def echo(stream: _IrohStream) -> None:
            await self._write_whole(stream.send(), await stream.recv().read_to_end(self._READ_BYTES))

        async def count(connection: _IrohConnection) -> None:
            stream = await connection.accept_uni()
            while data := await stream.read(self._READ_BYTES):
                arrived(len(data))

        async def accept() -> None:
            connection = await (await (await self._endpoint.accept_next()).accept()).connect()
            self._start(count(connection))
            while True:
                self._start(echo(await connection.accept_bi()))

        await self._bind(self._address)
        (self._keys / "iroh").write_bytes(self._endpoint.id().to_bytes())
        self._start(accept())

    async def connect(self) -> None:
        await self._bind("127.0.0.1:0")
        server = self._module.EndpointId.from_bytes((self._keys / "iroh").read_bytes())
        self._connection = await self._endpoint.connect(
            self._module.EndpointAddr(server, None, [self._address]), b"bench"
        )
        self._stream = await self._connection.open_uni()

    async def _write_whole(self, stream: _IrohStream, data: bytes) -> None:
        await stream.write_all(data)
        await stream.finish()

    async def ask(self, data: bytes) -> object:
        stream = await self._connection.open_bi()
        await self._write_whole(stream.send(), data)
        return await stream.recv().read_to_end(self._READ_BYTES)

    async def send(self, data: bytes) -> None:
        await self._stream.write_all(data)
