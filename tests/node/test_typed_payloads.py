"""Typed bodies and handlers' codes, by the same program on a node and on a client of a real daemon."""

from dataclasses import dataclass

import anyio
import pytest
import trio

from dep2p import (
    DeliveryFailedError,
    HandlerError,
    InvalidBodyError,
    InvalidMessage,
    PushedMessage,
    Request,
    ServiceNotFoundError,
    decode_body,
)
from dep2p.client import Client
from dep2p.testing import open_nodes
from tests.docs.programs import daemon_in_a_realm


@dataclass
class Order:
    count: int


async def requests(app, own):
    @app.on_request("double", group="shop")
    async def double(request: Request[Order]) -> Order:
        if not request.body.count:
            raise HandlerError("nothing to double", app_code="empty")
        assert request.headers == {"content-type": "application/json"}
        return Order(2 * request.body.count)

    @app.on_request("text")
    async def text(request):
        return request.body.decode().upper() or None

    await app.handlers_ready()
    assert await app.request(own, "double", Order(1), response_type=Order, timeout_s=20) == Order(2)
    assert await app.request_any("double", {"count": 2}, response_type=dict[str, int]) == {"count": 4}
    assert await app.broadcast_request("double", Order(3), peers=[own]) == {own: b'{"count":6}'}
    assert await app.request(own, "text", "ä", response_type=str) == "Ä"
    for body, response_type, kind, app_code in (
        (Order(0), None, HandlerError, "empty"),
        ({"count": "1"}, None, InvalidBodyError, "invalid_body"),
        (Order(1), dict[str, str], InvalidBodyError, "invalid_answer"),
    ):
        with pytest.raises(HandlerError) as raised:
            await app.request(own, "double", body, response_type=response_type)
        assert (type(raised.value), raised.value.app_code) == (kind, app_code)
    with pytest.raises(HandlerError, match="the handler failed"):
        await app.request(own, "text", b"")
    with pytest.raises(TypeError, match="request does not accept timeout_ms"):
        await app.request(own, "text", b"a", timeout_ms=1)

    async def refuse(incoming):
        await (await anext(incoming)).fail("closed", app_code="closed")

    async with app.reply("loop") as incoming, anyio.create_task_group() as tasks:
        tasks.start_soon(refuse, incoming)
        with pytest.raises(HandlerError, match=r"^\[code=closed\] closed$"):
            await app.request(own, "loop", None)


async def notifies(app, own):
    send, receive = anyio.create_memory_object_stream(8)

    @app.on_notify("order")
    async def take(order: Order) -> None:
        await send.send(order)

    await app.handlers_ready()
    with send, receive:
        await app.notify(own, "order", "no JSON")
        await app.notify(own, "order", Order(1))
        assert await receive.receive() == Order(1)
        with pytest.raises(DeliveryFailedError, match="field `count`") as raised:
            await (await app.send(own, "order", {}, reliable=True)).wait()
        assert raised.value.app_code == "invalid_body"
        await (await app.send(own, "order", Order(2), reliable=True)).wait()
        assert await receive.receive() == Order(2)


async def topics(app, own):
    async with app.subscribe("orders") as typed, app.subscribe("orders") as raw, await app.join("orders") as topic:
        await app.publish("orders", [])
        await topic.publish(Order(1))
        orders = typed.decoded(Order)
        invalid = await anext(orders)
        assert isinstance(invalid, InvalidMessage) and (invalid.count, invalid.message.body) == (1, b"[]")
        assert (await anext(orders)).body == Order(1)
        assert [(await anext(raw)).body for _ in range(2)] == [b"[]", b'{"count":1}']

        async def answer():
            question = await anext(orders)
            await question.reply(Order(question.body.count + 1))

        async with (
            anyio.create_task_group() as tasks,
            app.gather("orders", Order(2), quorum=1, timeout_s=20) as answers,
        ):
            tasks.start_soon(answer)
            assert decode_body(await anext(answers), Order) == Order(3)


async def queues(app, own):
    jobs = await app.queues.create("jobs")
    for channel in ("loop", "handler"):
        await app.queues.create_channel("jobs", channel)
    await jobs.publish({"count": None})
    await jobs.publish_many([Order(1), Order(2)])
    await app.queues.publish_once("jobs", Order(3), "once")
    async with jobs.producer() as producer:
        await producer.publish(Order(4))
    orders = [Order(count) for count in (1, 2, 3, 4)]

    async with jobs.consume("loop") as messages:
        for order in orders:
            message = await anext(messages.decoded(Order))
            assert (message.body, message.headers) == (order, {"content-type": "application/json"})
            await message.finish(durable=True)

    handled, done = [], anyio.Event()

    async def handle(message: PushedMessage[Order]) -> None:
        handled.append(message.body)
        if len(handled) == len(orders):
            done.set()

    async with jobs.consumer("handler", handle, concurrency=1):
        await done.wait()
    assert handled == orders
    for channel in ("loop", "handler"):
        while not (dead := await app.queues.dead_letters("jobs", channel)):  # noqa: ASYNC110
            await anyio.sleep(0.01)
        assert [(each.attempts, "field `count`" in each.reasons[0]) for each in dead] == [(1, True)]


PROGRAMS = pytest.mark.parametrize("program", [requests, notifies, topics, queues])


@PROGRAMS
async def test_on_a_node(program, autojump_clock):
    async with open_nodes(1) as (node,):
        await program(node, node.peer_id)


@pytest.fixture(scope="module")
def daemon(tmp_path_factory):
    with daemon_in_a_realm(tmp_path_factory.mktemp("daemon")) as folder:
        yield folder


@pytest.mark.real
@PROGRAMS
def test_on_a_client(program, daemon):
    async def main():
        async with Client.open(data_dir=daemon) as client:
            await program(client, await client.peer_id())

    anyio.run(main)


async def test_request_any_waits_for_its_service_also_while_its_program_restarts(autojump_clock):
    async def hello(request):
        return b"hello"

    async with open_nodes(2) as (ann, bob):

        async def serve_later():
            await trio.sleep(10)
            async with ann.reply("greet", group="all") as incoming:
                await (await anext(incoming)).respond("first")
                await trio.sleep(0.1)
            await trio.sleep(20)
            ann.on_request("greet", group="all")(hello)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(serve_later)
            with pytest.raises(ServiceNotFoundError):
                await bob.request_any("greet", b"", timeout_s=5)
            assert await bob.request_any("greet", b"") == b"first"
            await trio.sleep(0.2)
            assert await bob.request_any("greet", b"") == b"hello"


async def test_a_request_that_waits_for_its_service_ends_when_its_node_drains(autojump_clock):
    async with open_nodes(1) as (node,), trio.open_nursery() as nursery:
        nursery.start_soon(node.drain)
        with pytest.raises(ServiceNotFoundError):
            await node.request_any("greet", b"", timeout_s=float("inf"))
