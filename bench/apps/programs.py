"""The same two asyncio programs on dep2p and on NATS: one serves and counts, the other one calls.

Each call is the one that the documents show first, with a timeout. Nothing is batched by hand.
"""

import asyncio
from collections.abc import AsyncIterable, Awaitable, Callable, Coroutine
from contextlib import AsyncExitStack
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Protocol

import msgspec

if TYPE_CHECKING:
    from nats.aio.client import Client as NatsClient
    from nats.aio.msg import Msg

    from dep2p.client import Client, ClientQueues, Request

TIMEOUT_S: Final = 20.0
IN_FLIGHT: Final = 256
"""Messages that the queue's worker may hold."""


@dataclass
class Order:
    """A typed body, of about 100 bytes as JSON."""

    id: int
    customer: str
    items: list[str]
    total: float


_ENCODE: Final = msgspec.json.Encoder().encode
_DECODE_ORDER: Final = msgspec.json.Decoder(Order).decode


@dataclass(frozen=True, slots=True)
class Calls:
    """The calls of one program."""

    request: Callable[[bytes], Awaitable[object]]
    request_suspending: Callable[[bytes], Awaitable[object]]
    request_any: Callable[[bytes], Awaitable[object]]
    request_typed: Callable[[Order], Awaitable[object]]
    publish: Callable[[bytes], Awaitable[object]]
    publish_typed: Callable[[Order], Awaitable[object]]
    put: Callable[[bytes], Awaitable[object]]
    flush: Callable[[], Awaitable[object]]
    publish_on: Callable[[str, bytes], Awaitable[object]]


@dataclass(frozen=True, slots=True)
class BlockingCalls:
    """The calls of a program that has threads in place of tasks."""

    request: Callable[[bytes], object]
    request_suspending: Callable[[bytes], object]
    request_any: Callable[[bytes], object]
    request_typed: Callable[[Order], object]
    publish: Callable[[bytes], object]
    publish_typed: Callable[[Order], object]
    put: Callable[[bytes], object]
    flush: Callable[[], object]


class Program(Protocol):
    """One way to reach the other program."""

    arrived: int
    """Messages of the topic and of the queue that this program has handled."""

    async def serve(self, place: str) -> str:
        """Answer requests, read the topic and work on the queue; return the caller's ``server``."""
        ...

    async def hear(self, pattern: str) -> None:
        """Count the messages of a pattern, too."""
        ...

    async def connect(self, place: str, server: str, broker: str) -> Calls | BlockingCalls:
        """Return the calls. ``broker``: the place of the queue."""
        ...


async def look_up(body: bytes) -> bytes:
    """The work that a handler awaits. It never suspends."""
    return body


async def fetch[T](body: T) -> T:
    """Work that suspends its handler for one step of the event loop, as the fastest database would."""
    await asyncio.sleep(0)
    return body


class OnDaemon:
    """`Client` and a daemon; a place is the daemon's data directory."""

    _server: "Client"

    def __init__(self, stack: AsyncExitStack) -> None:
        self.arrived = 0
        self._stack = stack
        self._tasks: list[asyncio.Task[None]] = []

    async def _open(self, place: str) -> "Client":
        from dep2p.client import Client

        return await self._stack.enter_async_context(Client.open(data_dir=place))

    async def serve(self, place: str) -> str:
        client = self._server = await self._open(place)

        @client.on_request("echo")
        async def echo(request: "Request") -> bytes:  # pyright: ignore[reportUnusedFunction]
            return await look_up(request.body)

        @client.on_request("fetch")
        async def suspend(request: "Request") -> bytes:  # pyright: ignore[reportUnusedFunction]
            return await fetch(request.body)

        @client.on_request("service", group="workers")
        async def service(request: "Request") -> bytes:  # pyright: ignore[reportUnusedFunction]
            return await fetch(request.body)

        @client.on_request("order")
        async def order(body: Order) -> Order:  # pyright: ignore[reportUnusedFunction]
            return await fetch(body)

        await self._served(client).create("jobs")
        await client.handlers_ready()
        await self.hear("events")
        orders = await self._stack.enter_async_context(client.subscribe("orders", on_full="pause"))
        self._start(self._count(orders.decoded(Order)))
        self._start(self._work(client))
        return (await client.listen_addrs())[0]

    def _served(self, client: "Client") -> "ClientQueues":
        return client.queues

    def _start(self, work: Coroutine[object, object, None]) -> None:
        self._tasks.append(asyncio.create_task(work))

    async def hear(self, pattern: str) -> None:
        self._start(
            self._count(await self._stack.enter_async_context(self._server.subscribe(pattern, on_full="pause")))
        )

    async def _count(self, messages: AsyncIterable[object]) -> None:
        from dep2p.client import Lagged

        async for message in messages:
            self.arrived += not isinstance(message, Lagged)

    async def _work(self, client: "Client") -> None:
        async with self._served(client).consume("jobs", "workers", max_in_flight=IN_FLIGHT) as messages:
            async for message in messages:
                await message.finish_buffered()
                self.arrived += 1

    async def connect(self, place: str, server: str, broker: str) -> Calls | BlockingCalls:
        client = await self._open(place)
        peer = await self._meet(client, server)
        queues = await self._queues(client, peer, broker)
        return Calls(
            lambda body: client.request(peer, "echo", body, timeout_s=TIMEOUT_S),
            lambda body: client.request(peer, "fetch", body, timeout_s=TIMEOUT_S),
            lambda body: client.request_any("service", body, timeout_s=TIMEOUT_S),
            lambda body: client.request(peer, "order", body, response_type=Order, timeout_s=TIMEOUT_S),
            lambda body: client.publish_buffered("events", body),
            lambda body: client.publish_buffered("orders", body),
            lambda body: queues.publish("jobs", body, timeout_s=TIMEOUT_S),
            client.flush,
            client.publish_buffered,
        )

    async def _queues(self, client: "Client", server: str, broker: str) -> "ClientQueues":
        return (await self._open(broker)).queues

    async def _meet(self, client: "Client", server: str) -> str:
        """Connect to the server's node, and wait until its subscription is known; return its id."""
        peer = (await client.connect(server)).peer
        for topic in [await client.join(name) for name in ("events", "orders")]:
            while peer not in await topic.mesh():  # noqa: ASYNC110  # the mesh has no event
                await asyncio.sleep(0.05)
        return peer


class Embedded(OnDaemon):
    """`Client.embedded`; a place is a data directory with a realm. The queue is in the server's process."""

    async def _open(self, place: str) -> "Client":
        from dep2p.client import Client

        return await self._stack.enter_async_context(Client.embedded(data_dir=place))

    def _served(self, client: "Client") -> "ClientQueues":
        return client.queues.of()

    async def _queues(self, client: "Client", server: str, broker: str) -> "ClientQueues":
        return client.queues.at(server)


class BlockingCaller(OnDaemon):
    """The caller uses `dep2p.sync.Client`; the server is the asyncio program."""

    async def connect(self, place: str, server: str, broker: str) -> BlockingCalls:
        from dep2p.sync import Client

        peer = await self._meet(await self._open(place), server)
        client, queues = Client(data_dir=place), Client(data_dir=broker).queues
        return BlockingCalls(
            lambda body: client.request(peer, "echo", body, timeout_s=TIMEOUT_S),
            lambda body: client.request(peer, "fetch", body, timeout_s=TIMEOUT_S),
            lambda body: client.request_any("service", body, timeout_s=TIMEOUT_S),
            lambda body: client.request(peer, "order", body, response_type=Order, timeout_s=TIMEOUT_S),
            lambda body: client.publish_buffered("events", body),
            lambda body: client.publish_buffered("orders", body),
            lambda body: queues.publish("jobs", body, timeout_s=TIMEOUT_S),
            client.flush,
        )


class OnNats:
    """nats-py, and JetStream for the queue; a place is the server's URL."""

    _server: "NatsClient"

    def __init__(self, _stack: AsyncExitStack) -> None:
        self.arrived = 0

    async def serve(self, place: str) -> str:
        import nats

        connection = self._server = await nats.connect(place)

        async def echo(message: "Msg") -> None:
            await message.respond(await look_up(message.data))

        async def suspend(message: "Msg") -> None:
            await message.respond(await fetch(message.data))

        async def order(message: "Msg") -> None:
            await message.respond(_ENCODE(await fetch(_DECODE_ORDER(message.data))))

        async def count_order(message: "Msg") -> None:
            _DECODE_ORDER(message.data)
            self.arrived += 1

        await connection.subscribe("echo", cb=echo)
        await connection.subscribe("fetch", cb=suspend)
        await connection.subscribe("service", queue="workers", cb=suspend)
        await connection.subscribe("order", cb=order)
        await connection.subscribe("orders", cb=count_order, pending_msgs_limit=10**7, pending_bytes_limit=2**31)
        await self.hear("events")
        stream = connection.jetstream()
        await stream.add_stream(name="jobs", subjects=["jobs"], retention="workqueue")
        await stream.subscribe("jobs", durable="workers", cb=self._count)  # it acknowledges after the callback
        await connection.flush()
        return ""

    async def hear(self, pattern: str) -> None:
        await self._server.subscribe(pattern, cb=self._count, pending_msgs_limit=10**7, pending_bytes_limit=2**31)
        await self._server.flush()

    async def _count(self, _message: "Msg") -> None:
        self.arrived += 1

    async def connect(self, place: str, server: str, broker: str) -> Calls:
        import nats

        connection = await nats.connect(place)
        stream = connection.jetstream()

        async def request_typed(body: Order) -> Order:
            return _DECODE_ORDER((await connection.request("order", _ENCODE(body), timeout=TIMEOUT_S)).data)

        return Calls(
            lambda body: connection.request("echo", body, timeout=TIMEOUT_S),
            lambda body: connection.request("fetch", body, timeout=TIMEOUT_S),
            lambda body: connection.request("service", body, timeout=TIMEOUT_S),
            request_typed,
            lambda body: connection.publish("events", body),
            lambda body: connection.publish("orders", _ENCODE(body)),
            lambda body: stream.publish("jobs", body, timeout=TIMEOUT_S),
            connection.flush,
            connection.publish,
        )


PROGRAMS: Final[dict[str, Callable[[AsyncExitStack], Program]]] = {
    "daemon": OnDaemon,
    "embedded": Embedded,
    "sync": BlockingCaller,
    "nats": OnNats,
}
