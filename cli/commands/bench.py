"""``dep2p bench``: how fast messages of each kind and streams go to a peer, through both daemons."""

import math
import os
import time
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Annotated, Final

import typer
lazy import anyio
lazy from anyio.abc import TaskStatus

from dep2p.cli.framework.command import Invocation, command, group
from dep2p.cli.framework.errors import CliError
from dep2p.cli.framework.names import member_label
from dep2p.cli.framework.payloads import RealmOption
from dep2p.cli.framework.render import byte_count, duration
from dep2p.cli.framework.resolve import resolve_peer
from dep2p.errors import Dep2pError, HandlerError, NoHandlerError, StreamClosedError
from dep2p.types import PeerId
lazy from dep2p.client import Client, ClientStream, TopicMessage
lazy from dep2p.protocols.timing.percentile import percentile

NAME: Final = "dep2p.bench"
_ITEM_BYTES: Final = 262_144
_WARM_UP: Final = 20
_CALL_S: Final = 30.0
_BAR_COLUMNS: Final = 40
_Call = Callable[[], Awaitable[object]]

PeerArgument = Annotated[str, typer.Argument(description="A peer that runs `dep2p bench serve`.", metavar="PEER")]
SizeOption = Annotated[int, typer.Option("--size", "-s", description="Payload size in bytes.", ge=0, le=1_000_000)]
CountOption = Annotated[int, typer.Option("--count", "-n", description="Number of operations.", ge=1, le=10_000_000)]
ConcurrencyOption = Annotated[
    int, typer.Option("--concurrency", "-c", description="Number of concurrent operations.", ge=1, le=1024)
]


def serve(run: Invocation, realm: RealmOption = None) -> None:
    """Serve benchmarks: echo requests and publishes, and accept notifications, reliable messages and streams."""

    async def body(client: "Client") -> None:
        async with anyio.create_task_group() as tasks:
            await tasks.start(_echo_requests, client, realm)
            await tasks.start(_count_notifies, client, realm)
            await tasks.start(_echo_streams, client, realm)
            for name in [realm] if realm else [each.name for each in await client.realms()]:
                await tasks.start(_answer_publishes, client, name)
            run.say("serving benchmarks; press Ctrl-C to stop")

    run.with_client(body)


async def _echo_requests(client: "Client", realm: str | None, *, task_status: "TaskStatus[None]") -> None:
    async with client.reply(NAME, realm=realm, concurrency=256) as requests, anyio.create_task_group() as tasks:
        task_status.started()
        async for request in requests:
            tasks.start_soon(request.respond, request.body)


async def _count_notifies(client: "Client", realm: str | None, *, task_status: "TaskStatus[None]") -> None:
    async with client.listen(NAME, realm=realm) as notifications:
        task_status.started()
        async for _ in notifications:
            pass


async def _answer_publishes(client: "Client", realm: str, *, task_status: "TaskStatus[None]") -> None:
    async with client.subscribe(f"{NAME}.{await client.peer_id()}", realm=realm) as messages:
        task_status.started()
        async for message in messages:
            if isinstance(message, TopicMessage):
                with suppress(Dep2pError, ValueError):  # the other side gave up, or the message asks for no answer
                    await message.reply(b"")


async def _echo_streams(client: "Client", realm: str | None, *, task_status: "TaskStatus[None]") -> None:
    async with client.accept(NAME, realm=realm) as streams, anyio.create_task_group() as tasks:
        task_status.started()
        async for stream in streams:
            tasks.start_soon(_take_stream, stream)


async def _take_stream(stream: "ClientStream") -> None:
    """Count the received bytes and send the count back at the end."""
    received = 0
    try:
        async with stream:
            async for item in stream:
                received += len(item)
            await stream.send(str(received).encode("ascii"))
            await stream.send_eof()
    except StreamClosedError, HandlerError:
        return  # the other side gave up


def bench_request(
    run: Invocation,
    peer_text: PeerArgument,
    count: CountOption = 1000,
    size: SizeOption = 100,
    concurrency: ConcurrencyOption = 1,
    realm: RealmOption = None,
) -> None:
    """Time request round trips."""
    _timed_calls(run, "request", peer_text, count=count, size=size, concurrency=concurrency, realm=realm)


def bench_notify(
    run: Invocation,
    peer_text: PeerArgument,
    count: CountOption = 1000,
    size: SizeOption = 100,
    concurrency: ConcurrencyOption = 16,
    realm: RealmOption = None,
) -> None:
    """Time notifications until the local daemon has accepted them."""
    _timed_calls(run, "notify", peer_text, count=count, size=size, concurrency=concurrency, realm=realm)


def bench_pubsub(
    run: Invocation,
    peer_text: PeerArgument,
    count: CountOption = 1000,
    size: SizeOption = 100,
    concurrency: ConcurrencyOption = 1,
    realm: RealmOption = None,
) -> None:
    """Time publishes until the peer's subscriber has answered."""
    _timed_calls(run, "pubsub", peer_text, count=count, size=size, concurrency=concurrency, realm=realm)


def bench_queue(
    run: Invocation,
    peer_text: PeerArgument,
    count: CountOption = 1000,
    size: SizeOption = 100,
    concurrency: ConcurrencyOption = 16,
    realm: RealmOption = None,
) -> None:
    """Time puts into a temporary queue on the peer until they are on its disk."""
    _timed_calls(run, "queue", peer_text, count=count, size=size, concurrency=concurrency, realm=realm)


def bench_delivery(
    run: Invocation,
    peer_text: PeerArgument,
    count: CountOption = 1000,
    size: SizeOption = 100,
    concurrency: ConcurrencyOption = 16,
    realm: RealmOption = None,
) -> None:
    """Time reliable messages until they are acknowledged."""
    _timed_calls(run, "delivery", peer_text, count=count, size=size, concurrency=concurrency, realm=realm)


@asynccontextmanager
async def _one_call(client: "Client", kind: str, peer: PeerId, data: bytes, realm: str | None) -> AsyncGenerator[_Call]:
    """Yield the call that a benchmark repeats."""

    async def deliver() -> None:
        await (await client.send(peer, NAME, data, reliable=True, ttl_s=_CALL_S, realm=realm)).wait()

    async def publish() -> None:
        async with client.gather(f"{NAME}.{peer}", data, quorum=1, timeout_s=_CALL_S, realm=realm) as answers:
            if not [answer async for answer in answers]:
                raise CliError(f"{member_label(peer)} did not answer a publish within {_CALL_S:g} s", "D5001")

    if kind != "queue":
        calls: dict[str, _Call] = {
            "request": lambda: client.request(peer, NAME, data, realm=realm),
            "notify": lambda: client.notify(peer, NAME, data, realm=realm),
            "pubsub": publish,
            "delivery": deliver,
        }
        yield calls[kind]
        return
    queue = await client.queues.at(peer, realm=realm).create(f"{NAME}.{os.urandom(4).hex()}")
    try:
        yield lambda: queue.publish(data)
    finally:
        with anyio.move_on_after(_CALL_S, shield=True):
            await queue.delete()


def histogram(seconds: Sequence[float]) -> list[tuple[float, int]]:
    """Return buckets that double, from the fastest call to the slowest: upper bound in milliseconds, and count.

    >>> histogram([0.0009, 0.001, 0.003])
    [(1.0, 2), (2.0, 0), (4.0, 1)]
    """
    counts = Counter(math.ceil(math.log2(max(each * 1000, 1e-3))) for each in seconds)
    return [(2.0**power, counts[power]) for power in range(min(counts), max(counts) + 1)]


def _timed_calls(
    run: Invocation, kind: str, peer_text: str, *, count: int, size: int, concurrency: int, realm: str | None
) -> None:
    async def body(client: "Client") -> tuple[str, list[float], float]:
        peer = await resolve_peer(client, peer_text)
        data = os.urandom(size)
        taken: list[float] = []

        try:
            await client.request(peer, NAME, b"", realm=realm)
        except NoHandlerError:
            raise CliError(
                f"{member_label(peer)} does not serve benchmarks",
                "D5003",
                tries=("dep2p bench serve   (on that peer)",),
            ) from None
        left = count

        async def worker(call: _Call) -> None:
            nonlocal left
            while left > 0:
                left -= 1
                started_s = time.perf_counter()
                await call()
                taken.append(time.perf_counter() - started_s)

        async with _one_call(client, kind, peer, data, realm) as call:
            for _ in range(min(_WARM_UP, count)):
                await call()
            started_s = time.perf_counter()
            async with anyio.create_task_group() as tasks:
                for _ in range(min(concurrency, count)):
                    tasks.start_soon(worker, call)
            return peer, taken, time.perf_counter() - started_s

    peer, taken, seconds = run.with_client(body)
    _report(run, kind, peer, taken, seconds, size=size, concurrency=concurrency)


def _report(
    run: Invocation, kind: str, peer: str, taken: Sequence[float], seconds: float, *, size: int, concurrency: int
) -> None:
    ordered = sorted(taken)
    figures = {
        "min_ms": ordered[0] * 1000,
        "median_ms": percentile(ordered, 0.5) * 1000,
        "p99_ms": percentile(ordered, 0.99) * 1000,
    }
    rate = len(ordered) / max(seconds, 1e-9)
    if run.json:
        run.emit(
            {
                "kind": kind,
                "peer": peer,
                "count": len(ordered),
                "size_bytes": size,
                "concurrency": concurrency,
                "seconds": round(seconds, 4),
                "per_s": round(rate, 1),
                "histogram": [{"up_to_ms": bound_ms, "count": calls} for bound_ms, calls in histogram(ordered)],
            }
            | {name: round(value, 4) for name, value in figures.items()}
        )
        return
    run.print(
        f"{len(ordered)} {kind} calls of {byte_count(size)}, {concurrency} at once, to {member_label(peer)}: "
        f"{rate:,.0f}/s\nmin {figures['min_ms']:.2f} ms   median {figures['median_ms']:.2f} ms   "
        f"p99 {figures['p99_ms']:.2f} ms"
    )
    for bound_ms, calls in histogram(ordered):
        run.print(f"  ≤ {bound_ms:7g} ms {calls:8,} {'█' * math.ceil(_BAR_COLUMNS * calls / len(ordered))}".rstrip())
    run.say("measured through the control APIs of both daemons; programs that use dep2p.Node are much faster")


def bench_stream(
    run: Invocation,
    peer_text: PeerArgument,
    megabytes: Annotated[
        int, typer.Option("--megabytes", "-m", description="Megabytes to send.", ge=1, le=1_000_000)
    ] = 256,
    realm: RealmOption = None,
) -> None:
    """Time a stream of data to the peer."""

    async def body(client: "Client") -> tuple[str, float]:
        peer = await resolve_peer(client, peer_text)
        total = megabytes * 1_000_000
        item = os.urandom(_ITEM_BYTES)  # what a link carries: zeros shrink to nothing
        try:
            async with client.stream(peer, NAME, realm=realm) as stream:
                started_s = time.perf_counter()
                left = total
                while left:
                    await stream.send(item if left >= _ITEM_BYTES else item[:left])
                    left -= min(left, _ITEM_BYTES)
                await stream.send_eof()
                received = 0
                async for answer in stream:
                    received = int(answer)
                seconds = time.perf_counter() - started_s
        except NoHandlerError:
            raise CliError(
                f"{member_label(peer)} does not serve benchmarks",
                "D5003",
                tries=("dep2p bench serve   (on that peer)",),
            ) from None
        if received != total:
            raise CliError(f"the peer received {received} of {total} bytes", "D6001")
        return peer, seconds

    peer, seconds = run.with_client(body)
    rate = megabytes / max(seconds, 1e-9)
    if run.json:
        run.emit(
            {
                "kind": "stream",
                "peer": peer,
                "bytes": megabytes * 1_000_000,
                "seconds": round(seconds, 4),
                "megabytes_per_s": round(rate, 1),
            }
        )
    else:
        run.print(f"{megabytes} MB to {member_label(peer)} in {duration(seconds)}: {rate:,.1f} MB/s")


def register(app: typer.Typer) -> None:
    """Add the group ``bench``."""
    sub = group(app, "bench", "Measure requests, pub/sub, queues, delivery and streams between two nodes.")
    command(sub, "serve", examples=[("dep2p bench serve", "on the other node, until Ctrl-C")])(serve)
    command(sub, "request", examples=[("dep2p bench request f3Qa --concurrency 64", "64 at once")])(bench_request)
    command(sub, "notify", examples=[("dep2p bench notify f3Qa --count 10000", "only as far as the local daemon")])(
        bench_notify
    )
    command(sub, "pubsub", examples=[("dep2p bench pubsub f3Qa", "one at a time")])(bench_pubsub)
    command(sub, "queue", examples=[("dep2p bench queue f3Qa", "needs the right to create a queue on that peer")])(
        bench_queue
    )
    command(sub, "delivery", examples=[("dep2p bench delivery f3Qa", "16 at once")])(bench_delivery)
    command(sub, "stream", examples=[("dep2p bench stream f3Qa --megabytes 1000", "one gigabyte")])(bench_stream)
