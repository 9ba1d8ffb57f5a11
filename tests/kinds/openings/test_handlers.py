"""What every kind of handler can rely on, and the headers of answers."""

import asyncio
import logging
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Literal

import pytest
import trio

from dep2p import (
    DeliveryFailedError,
    HandlerError,
    InvalidBodyError,
    MessageTooLargeError,
    Response,
    TopicMessage,
    add_handler_hook,
)
from tests.kinds.openings.handlers_setup import KINDS, served
from tests.kinds.openings.world import MESSAGE_BYTES_MAX, covers, until

USER = ContextVar("user", default=None)


@dataclass
class Order:
    count: int


@contextmanager
def logged():
    """Yield the texts that dep2p logs in this process."""
    texts, handler = [], logging.Handler(logging.WARNING)
    handler.emit = lambda record: texts.append(record.getMessage())
    logging.getLogger("dep2p").addHandler(handler)
    try:
        yield texts
    finally:
        logging.getLogger("dep2p").removeHandler(handler)


@covers(Node="on_message")
async def test_each_kind_has_the_hook_and_a_fresh_context_and_survives_its_failures(program, me):
    calls = []

    @contextmanager
    def hook(call):
        leaked, failed = USER.get(), True
        USER.set("someone")
        try:
            yield
            failed = False
        finally:
            calls.append((call.kind, call.name, call.message.body, leaked, failed))

    async def handler(message):
        if message.body != b"good":
            raise {b"stray": asyncio.CancelledError, b"bug": KeyError}[message.body]
        return b""

    async def check(kind, name):
        async with served(program, me, kind, name, handler) as send:
            for body in (b"good", b"stray", b"bug", b"good"):
                with logged() as texts:
                    if body != b"good" and kind in ("request", "stream"):
                        with pytest.raises(HandlerError, match="the handler failed"):
                            await send(body)
                    else:
                        await send(body)
                    assert (await until(lambda: calls)).pop() == (kind, name, body, None, body != b"good")
                    if body == b"stray":
                        await until(lambda texts=texts: any(name in text for text in texts))

    remove = add_handler_hook(hook)
    try:
        for kind in KINDS:
            await check(kind, f"path-{kind}")
    finally:
        remove()


@covers(Node="request request_any")
async def test_answers_carry_headers_and_a_content_type(program, peer, me):
    async def double(order: Order) -> Response[Order]:
        return Response(Order(2 * order.count), {"etag": b"\xff"})

    async def state(request) -> Literal["ok"] | None:
        return "ok" if request.body else None

    async def plain(_request) -> str:
        return "ok"

    for name, handler in {"double": double, "state": state, "plain": plain}.items():
        await (await program.on_request(name, group="all"))(handler)
    await program.handlers_ready()
    whole = Response(Order(4), {"content-type": "application/json", "etag": b"\xff"})
    for caller in (program, peer):
        assert await caller.request(me, "double", Order(2), response_type=Response[Order]) == whole
        assert await caller.request_any("double", Order(2), response_type=Response[Order]) == whole
        assert await caller.request(me, "double", Order(2), response_type=str) == '{"count":4}'
        bodies = [
            await caller.request(me, "double", Order(2)),
            await caller.request_any("double", Order(2)),
            (await caller.request(me, "double", Order(2), response_type=Response)).body,
            (await caller.broadcast_request("double", Order(2), peers=[me]))[me],
        ]
        assert {(type(body), body) for body in bodies} == {(bytes, b'{"count":4}')}
        for name in ("state", "plain"):
            for text_type in (str, str | None, Literal["ok"]):
                assert await caller.request(me, name, b"?", response_type=text_type) == "ok"
        with pytest.raises(InvalidBodyError):
            await caller.request(me, "state", b"", response_type=str)


@covers()
async def test_an_answer_that_cannot_be_sent_reaches_the_caller_and_the_log(program, peer, me):
    answers = [
        (bytes(MESSAGE_BYTES_MAX + 1), MessageTooLargeError),
        (bytes(MESSAGE_BYTES_MAX * 8), MessageTooLargeError),
        (Response(b"", {"long": "x" * 100_000}), HandlerError),
        (Response(b"", {"half": "\ud800"}), HandlerError),
        (object(), HandlerError),
    ]

    async def answer(index: int):
        return answers[index][0]

    await (await program.on_request("unsendable"))(answer)
    await program.handlers_ready()
    for index, (_answer, error) in enumerate(answers):
        with logged() as texts:
            with pytest.raises(error):
                await peer.request(me, "unsendable", index)
            await until(texts.copy)


@covers()
async def test_a_topic_handler_decodes_in_order_and_tells_a_gather_of_its_failure(program):
    orders, bodies = [], []

    async def typed(message: TopicMessage[Order]):
        orders.append(message.body.count)

    async def untyped(message):
        bodies.append(message.body)

    await (await program.on_message("orders.*"))(typed)
    await (await program.on_message("orders.new"))(untyped)
    await program.handlers_ready()
    async with program.gather("orders.new", {"count": "many"}, timeout_s=30) as answers:
        assert "count" in str((await anext(answers)).error)
    for count in range(20):
        await program.publish("orders.new", Order(count))
    await until(lambda: len(orders) + len(bodies) == 41)
    assert orders == list(range(20)) and set(map(type, bodies)) == {bytes}


@covers()
async def test_a_callers_cancellation_reaches_the_handler(program, peer, me, opening):
    waiting, cancelled = trio.Event(), trio.Event()

    @peer.on_request("inner")
    async def inner(_request):
        waiting.set()
        try:
            await trio.sleep_forever()
        finally:
            cancelled.set()

    def blocking(_request):
        return program.target.request(peer.peer_id, "inner", b"")

    async def outer(request):
        return await blocking(request)

    await (await program.on_request("outer"))(blocking if opening == "blocking" else outer)
    await program.handlers_ready()
    async with trio.open_nursery() as caller:
        caller.start_soon(peer.request, me, "outer", b"")
        await waiting.wait()
        caller.cancel_scope.cancel()
    await cancelled.wait()


@covers()
async def test_headers_that_only_a_node_can_send_end_no_handler(program, peer, me):
    headers, seen = {"ratio": 1.5, "none": None, "map": {"a": [1]}}, []

    async def take(message):
        seen.append(message.headers)
        return b""

    for register in (program.on_request, program.on_notify, program.on_stream):
        await (await register("unusual"))(take)
    await program.handlers_ready()
    await peer.request(me, "unusual", b"", headers=headers)
    await peer.notify(me, "unusual", b"", headers=headers)
    async with peer.stream(me, "unusual", headers=headers):
        await until(lambda: seen == [headers] * 3)


@covers()
async def test_a_failing_topic_handler_rejects_only_that_reliable_publish(program, peer, me):
    seen, bodies = [], [b"good", b"bug", b"own", b"good"]

    async def handler(message):
        seen.append(message.body)
        if message.body != b"good":
            raise KeyError("secret") if message.body == b"bug" else HandlerError("no stock \ud800" + "x" * 5_000)

    async with served(program, me, "topic", "judged", handler):
        for author in (program, peer):
            first, bug, own, last = [
                await author.publish_reliably("judged", each, critical_peers=[me]) for each in bodies
            ]
            for published, reason in (bug, "the handler failed"), (own, "no stock"):
                with pytest.raises(DeliveryFailedError, match=reason):
                    await published.wait()
            await first.wait()
            await last.wait()
    assert sorted(seen) == sorted(2 * bodies)
