"""Requests, notifications, streams, services, reliable messages and sessions."""

import math
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import pytest
import trio

from dep2p import (
    AlreadyRespondedError,
    DeliveryFailedError,
    DeliveryState,
    HandlerError,
    InvalidBodyError,
    MessageTooLargeError,
    NoHandlerError,
    NotInRealmError,
    PeerNotFoundError,
    RequestTimeoutError,
    ServiceNotFoundError,
    ServiceUnavailableError,
    SessionClosedError,
    SessionNotFoundError,
)
from tests.kinds.openings.world import MESSAGE_BYTES_MAX, REQUEST_TIMEOUT_S, covers, is_cancelled, until

BODIES = [b"%d" % number for number in range(20)]


@dataclass
class Order:
    count: int


def is_the_nodes_timeout(left_s):
    return REQUEST_TIMEOUT_S / 2 < float(left_s) <= REQUEST_TIMEOUT_S


async def echo(request):
    return request.body


async def time_left(request):
    return b"%f" % (request.deadline_s - trio.current_time())


class Stuck:
    """A handler that never answers."""

    def __init__(self):
        self.started, self.cancelled = 0, 0

    async def handle(self, _request):
        self.started += 1
        try:
            await trio.sleep_forever()
        finally:
            self.cancelled += 1


@covers(Node="request")
async def test_a_request_carries_typed_bodies_headers_and_errors(program, peer):
    @peer.on_request("double")
    async def double(order: Order) -> Order:
        if order.count < 0:
            raise HandlerError("negative", app_code="E1")
        return Order(2 * order.count)

    @peer.on_request("describe")
    async def describe(request):
        return {"headers": dict(request.headers), "idempotent": request.idempotent}

    to = peer.peer_id
    assert await program.request(to, "double", Order(2), response_type=Order) == Order(4)
    assert await program.request(to, "describe", b"", response_type=dict) == {"headers": {}, "idempotent": False}
    described = await program.request(to, "describe", b"", response_type=dict, headers={"n": 1}, idempotent=True)
    assert described == {"headers": {"n": 1}, "idempotent": True}
    with pytest.raises(HandlerError, match="negative") as failed:
        await program.request(to, "double", Order(-1))
    assert failed.value.app_code == "E1"
    with pytest.raises(InvalidBodyError, match="count"):
        await program.request(to, "double", {"count": "two"})
    with pytest.raises(NoHandlerError):
        await program.request(to, "nobody", b"")
    with pytest.raises(MessageTooLargeError):
        await program.request(to, "double", bytes(MESSAGE_BYTES_MAX + 1))


@covers(Node="request request_any broadcast_request", Sessions="open", OpenSession="request")
async def test_the_default_timeout_is_the_nodes(program, peer):
    peer.on_request("time-left", group="clocks")(time_left)
    peer.sessions.serve("time-left", lambda session: session.wait_closed(), on_request=time_left)
    for options in ({}, {"timeout_s": None}):
        assert is_the_nodes_timeout(await program.request(peer.peer_id, "time-left", b"", **options))
        assert is_the_nodes_timeout(await program.request_any("time-left", b"", **options))
        assert is_the_nodes_timeout((await program.broadcast_request("time-left", b"", **options))[peer.peer_id])
    assert float(await program.request_any("time-left", b"", timeout_s=50)) <= 50
    async with program.sessions.open(peer.peer_id, "time-left") as session:
        assert is_the_nodes_timeout(await session.request(b""))


@covers(Node="request request_any broadcast_request", OpenSession="request")
async def test_a_request_that_is_cancelled_or_times_out_cancels_its_handler(program, peer):
    stuck, to = Stuck(), peer.peer_id
    peer.on_request("stuck", group="all")(stuck.handle)
    peer.sessions.serve("stuck", lambda session: session.wait_closed(), on_request=stuck.handle)
    async with program.sessions.open(to, "stuck") as session:
        for call in (
            lambda: program.request(to, "stuck", b""),
            lambda: program.request_any("stuck", b""),
            lambda: program.broadcast_request("stuck", b""),
            lambda: session.request(b""),
        ):
            before = stuck.started
            while stuck.started == before:
                assert await is_cancelled(call())
            await until(lambda: stuck.cancelled == stuck.started)
        with pytest.raises(RequestTimeoutError):
            await session.request(b"", timeout_s=0.05)
    with pytest.raises(RequestTimeoutError):
        await program.request(to, "stuck", b"", timeout_s=0.05)
    assert type((await program.broadcast_request("stuck", b"", timeout_s=0.05))[to]) is RequestTimeoutError


def calls_that_send(program, to):
    async def entered(block):
        async with block:
            pass

    return {
        "request": lambda name, **more: program.request(to, name, b"", **more),
        "notify": lambda name, **more: program.notify(to, name, b"", **more),
        "send": lambda name, **more: program.send(to, name, b"", reliable=False, **more),
        "reliable send": lambda name, **more: program.send(to, name, b"", reliable=True, **more),
        "stream": lambda name, **more: entered(program.stream(to, name, **more)),
        "request_any": lambda name, **more: program.request_any(name, b"", **more),
        "broadcast_request": lambda name, **more: program.broadcast_request(name, b"", **more),
        "broadcast_notify": lambda name, **more: program.broadcast_notify(name, b"", **more),
        "publish": lambda name, **more: program.publish(name, b"", **more),
        "publish_reliably": lambda name, **more: program.publish_reliably(name, b"", **more),
        "gather": lambda name, **more: entered(program.gather(name, b"", **more)),
        "subscribe": lambda name, **more: entered(program.subscribe(name, **more)),
        "reply": lambda name, **more: entered(program.reply(name, **more)),
        "listen": lambda name, **more: entered(program.listen(name, **more)),
        "accept": lambda name, **more: entered(program.accept(name, **more)),
        "open a session": lambda name, **more: entered(program.sessions.open(to, name, **more)),
    }


@covers(Node="request notify send stream request_any broadcast_request broadcast_notify")
async def test_the_same_mistake_raises_the_same_error_in_every_call(program, peer):
    mistakes = [
        (TypeError, 5, {}),
        (ValueError, "", {}),
        (TypeError, "name", {"no_such_option": 1}),
        (NotInRealmError, "name", {"realm": "elsewhere"}),
        (TypeError, "name", {"realm": 5}),
    ]
    wrong = []
    for title, call in calls_that_send(program, peer.peer_id).items():
        for expected, name, options in mistakes:
            try:
                raised = await call(name, **options)
            except Exception as error:
                raised = error
            if not isinstance(raised, expected):
                wrong.append(f"{title}({name!r}, {options}): {raised!r}")
    assert not wrong, "\n".join(wrong)
    for title in ("request", "notify", "reliable send", "stream", "broadcast_notify", "publish", "gather"):
        for headers in ({str(number): 1 for number in range(64)}, {"n": 2**70}):
            with pytest.raises(ValueError, match="header"):
                await calls_that_send(program, peer.peer_id)[title]("name", headers=headers)
    for title in ("request", "notify", "stream", "open a session"):
        with pytest.raises(PeerNotFoundError, match="nobody"):
            await calls_that_send(program, "nobody")[title]("name")
    with pytest.raises(ValueError, match="ttl_s"):
        await program.send(peer.peer_id, "name", b"", reliable=False, ttl_s=1)
    with pytest.raises(ValueError, match="timeout_s"):
        await program.request(peer.peer_id, "name", b"", timeout_s=-1)


@covers(Node="notify send broadcast_notify")
async def test_notifications_arrive_in_the_order_of_their_calls(program, peer):
    to = peer.peer_id
    async with peer.listen("ordered") as notifications:
        for body in BODIES:
            await program.notify(to, "ordered", body)
        assert await program.send(to, "ordered", "text", reliable=False) is None
        assert await program.broadcast_notify("ordered", b"all", headers={"n": 1}) == {to: None}
        got = [await anext(notifications) for _ in range(len(BODIES) + 2)]
    assert [each.body for each in got] == [*BODIES, b"text", b"all"] and got[-1].headers == {"n": 1}
    assert await program.broadcast_notify("ordered", b"", peers=[]) == {}


@covers(Node="on_request on_notify on_stream handlers_ready")
async def test_handlers_get_what_members_send(program, peer, me):
    seen = []

    async def halve(order: Order) -> Order:
        if order.count % 2:
            raise HandlerError("odd")
        return Order(order.count // 2)

    async def note(notification):
        seen.append(notification.body)

    async def upper(stream):
        async for item in stream:
            await stream.send(item.upper())

    await (await program.on_request("halve"))(halve)
    await (await program.on_notify("note"))(note)
    await (await program.on_stream("upper"))(upper)
    await program.handlers_ready()
    assert await peer.request(me, "halve", Order(4), response_type=Order) == Order(2)
    with pytest.raises(HandlerError, match="odd"):
        await peer.request(me, "halve", Order(3))
    for body in BODIES:
        await peer.notify(me, "note", body)
    await until(lambda: seen == BODIES)
    async with peer.stream(me, "upper") as stream:
        await stream.send(b"a")
        await stream.send_eof()
        assert [item async for item in stream] == [b"A"]
    for decorator in (program.on_request, program.on_notify, program.on_stream):
        with pytest.raises(TypeError):
            await decorator(halve)
        with pytest.raises(TypeError):
            await decorator("name", no_such_option=1)


@covers(Node="reply listen accept")
async def test_loops_serve_a_name_while_their_block_runs_and_survive_a_cancelled_wait(program, peer, me):
    async def ask():
        assert await peer.request(me, "asked", b"a") == b"b"
        await peer.notify(me, "told", b"c")
        async with peer.stream(me, "streamed", b"d") as stream:
            assert [item async for item in stream] == [b"e"]

    async with (
        program.reply("asked") as requests,
        program.listen("told") as notifications,
        program.accept("streamed") as streams,
        trio.open_nursery() as nursery,
    ):
        for items in (requests, notifications, streams):
            assert await is_cancelled(anext(items))
        with pytest.raises(ValueError, match="asked"):
            async with program.reply("asked"):
                pass
        nursery.start_soon(ask)
        request = await anext(requests)
        assert (request.peer, request.body) == (peer.peer_id, b"a")
        await request.respond(b"b")
        assert (await anext(notifications)).body == b"c"
        async with await anext(streams) as stream:
            assert stream.body == b"d"
            await stream.send(b"e")


@covers(Node="subscribe listen reply accept", Subscription="close", OpenSession="aclose detach")
async def test_a_reader_in_another_task_ends_with_what_it_reads(program, peer):
    async def read(items):
        with suppress(trio.ClosedResourceError):  # some iterators of a node are trio's channels
            assert [item async for item in items] == []

    async def start_reader(nursery, items):
        nursery.start_soon(read, items)
        await trio.sleep(0.05)  # the reader usually waits by then; it must also end if it does not

    peer.sessions.serve("silent", lambda session: session.wait_closed())
    session = partial(program.sessions.open, peer.peer_id)
    for block in (program.subscribe, program.listen, program.reply, program.accept, session):
        async with trio.open_nursery() as nursery, block("silent") as items:
            await start_reader(nursery, items)
    for block, end in ((program.subscribe, "close"), (session, "aclose"), (session, "detach")):
        async with block("silent") as items, trio.open_nursery() as nursery:
            await start_reader(nursery, items)
            await getattr(items, end)()


@covers(Node="stream", MessageStream="send send_eof receive aclose")
async def test_a_stream_keeps_its_order_and_loses_nothing_to_a_cancelled_read(program, peer):
    @peer.on_stream("mirror")
    async def mirror(stream):
        async for item in stream:
            await stream.send(item)

    async with program.stream(peer.peer_id, "mirror") as stream:
        assert await is_cancelled(stream.receive())
        for body in BODIES:
            await stream.send(body)
        await stream.send_eof()
        assert [item async for item in stream] == BODIES and await stream.receive() is None
    async with program.stream(peer.peer_id, "mirror") as stream:
        with pytest.raises(TypeError, match="bytes"):
            await stream.send("text")
        await stream.aclose()
        await stream.aclose()
    with pytest.raises(NoHandlerError):
        async with program.stream(peer.peer_id, "nobody") as stream:
            await stream.receive()


@covers(Node="stream_any")
async def test_a_stream_goes_to_a_free_member_and_has_its_own_timeouts(program, peer):
    @peer.on_stream("job", group="farm", concurrency=1)
    async def job(stream):
        await stream.send(stream.body)
        await stream.receive()

    async with program.stream_any("job", b"1", idle_timeout_s=math.inf) as stream:
        assert await stream.receive() == b"1"
        with pytest.raises(ServiceUnavailableError, match="open_timeout_s"):
            async with program.stream_any("job", open_timeout_s=0):
                pass
    with pytest.raises(RequestTimeoutError, match=r"0\.05 s .*idle_timeout_s"):
        async with program.stream(peer.peer_id, "job", idle_timeout_s=0.05) as stream:
            await stream.receive()
            await stream.receive()
    with pytest.raises(ValueError, match="idle_timeout_s"):
        async with program.stream_any("job", idle_timeout_s=0):
            pass


@covers(Node="request_any offered_services service_info")
async def test_a_service_is_found_by_its_offer(program, peer):
    peer.on_request("echo", group="echoes", version="1.2.0")(echo)
    assert await program.request_any("echo", Order(1), response_type=Order, group="echoes") == Order(1)
    assert [each.peer for each in (await program.offered_services())["echo"]] == [peer.peer_id]
    assert [each.group for each in (await program.service_info("echo"))[peer.peer_id].services] == ["echoes"]
    with pytest.raises(ServiceNotFoundError):
        await program.request_any("echo", b"", group="others", timeout_s=0.05)
    with pytest.raises(ServiceNotFoundError):
        await program.service_info("nobody")


@covers(Node="send", Receipt="wait until_ended", Outbox="listing flush drop replay forget_lost statuses")
async def test_a_reliable_message_outlives_a_cancelled_wait_and_can_be_dropped_and_replayed(program, peer):
    outbox, to = program.outbox, peer.peer_id
    async with outbox.statuses() as statuses:
        receipt = await program.send(to, "kept", b"a", reliable=True)
        assert (await anext(statuses)).id == receipt.id
    assert await is_cancelled(receipt.wait())
    assert [each.id for each in (await outbox.listing()).items] == [receipt.id]
    assert await outbox.flush(timeout_s=0) == 1
    assert await outbox.drop(receipt.id) == 1
    assert await receipt.until_ended() is DeliveryState.FAILED
    with pytest.raises(DeliveryFailedError):
        await receipt.wait()
    seen = []

    @peer.on_notify("kept")
    async def take(notification):
        if notification.body == b"bad":
            raise HandlerError("refused")
        seen.append(notification.body)

    for body in BODIES:
        receipt = await program.send(to, "kept", body, reliable=True)
    await receipt.wait()
    assert seen == BODIES and receipt.has_ended
    with pytest.raises(DeliveryFailedError, match="refused"):
        await (await program.send(to, "kept", b"bad", reliable=True)).wait()
    await until(lambda: outbox.listing(failed=True), lambda lost: lost.items)
    assert await outbox.replay(peer=to) >= 1 and await outbox.flush() == 0
    assert await outbox.forget_lost() == 1
    with pytest.raises(NotInRealmError):
        await outbox.listing(realm="elsewhere")


# Sessions


async def push_first(session):
    await session.push(b"first")
    await session.wait_closed()


async def answer_between(request):
    if request.body != b"plain":
        await request.before(b"before")
        await request.after(b"after")
    if request.body == b"fail":
        raise HandlerError("answer")
    return b"answer"


async def order_seen(program, peer, name, body, **options):
    """Ask while another task is busy with the first push. It stays busy until the server has sent its response."""
    seen, is_busy, count = [], trio.Event(), 2 if body == b"plain" else 4

    async def read(session):
        for _ in range(count - 1):
            push = await session.receive()
            if not is_busy.is_set():
                is_busy.set()
                await until(peer.sessions.find(session.id).stats, lambda stats: stats["last_sent_seq"] == count)
                await trio.sleep(0.1)  # time for a response that wrongly overtakes
                await until(lambda: seen or options.get("in_order", True))
            elif program.is_blocking and push.body == b"after":  # threads that wake in order may run in any order
                await until(lambda: "answer" in seen)
            seen.append(push.body.decode())
        assert await is_cancelled(session.receive())
        await until(lambda: "answer" in seen)

    async with program.sessions.open(peer.peer_id, name) as session, trio.open_nursery() as nursery:
        nursery.start_soon(read, session)
        await is_busy.wait()
        try:
            seen.append((await session.request(body, **options)).decode())
        except HandlerError as error:
            seen.append(str(error))
    return seen


@covers(OpenSession="request receive")
async def test_a_response_keeps_its_place_among_the_pushes(program, peer):
    peer.sessions.serve("between", push_first, on_request=answer_between)
    for body in (b"", b"fail"):
        assert await order_seen(program, peer, "between", body) == ["first", "before", "answer", "after"]
    assert await order_seen(program, peer, "between", b"plain") == ["first", "answer"]
    assert await order_seen(program, peer, "between", b"", in_order=False) == ["answer", "first", "before", "after"]


@covers(OpenSession="request receive")
async def test_a_response_does_not_wait_for_its_own_caller_to_read(program, peer):
    peer.sessions.serve("own", push_first, on_request=answer_between)
    async with program.sessions.open(peer.peer_id, "own") as session:
        assert await session.request(b"plain") == b"answer"
        assert (await session.receive()).body == b"first"
        assert await session.request(b"") == b"answer"
        assert [(await session.receive()).body for _ in range(2)] == [b"before", b"after"]
        assert await is_cancelled(session.receive())
        assert await session.request(b"") == b"answer"
        assert (await session.receive()).body == b"before"


@covers(Sessions="open start stats", OpenSession="stats receive_many handled give_back token_behind detach aclose")
async def test_a_session_resumes_after_the_last_handled_push(program, peer):
    async def feed(session):
        for body in BODIES:
            await session.push(body)
        await session.wait_closed()

    peer.sessions.serve("feed", feed)
    session = await program.sessions.start(peer.peer_id, "feed")
    first = await session.receive()
    await session.handled()
    assert session.token == await session.token_behind(first.seq)
    assert session.id in [each["session_id"] for each in await program.sessions.stats()]
    assert (await session.stats())["role"] == "client"
    await session.receive()
    await session.give_back()
    async with program.sessions.open(peer.peer_id, "feed", token=await session.detach()) as resumed:
        bodies = []
        while len(bodies) < len(BODIES) - 1:
            pushes = await resumed.receive_many(5)
            assert 1 <= len(pushes) <= 5
            bodies += [push.body for push in pushes]
        assert bodies == BODIES[1:]
        await resumed.aclose()
        assert await resumed.receive() is None
        with pytest.raises(SessionClosedError):
            await resumed.request(b"")
    with pytest.raises(NoHandlerError):
        await program.sessions.start(peer.peer_id, "nobody")


@covers(
    Sessions="accept find served push_all",
    Session="push push_nowait bind respond fail wait_responded stats end wait_closed",
    SessionRequest="before after respond fail",
)
async def test_a_served_session_pushes_and_answers_in_order(program, peer, me):
    seen = []

    async def visit():
        async with peer.sessions.open(me, "served", b"hello") as session:
            for _ in range(2):
                seen.append(await session.request(b"?"))
                with pytest.raises(HandlerError, match="no"):
                    await session.request(b"?")
            seen.extend([push.body async for push in session])

    async with program.sessions.accept("served") as sessions, trio.open_nursery() as nursery:
        nursery.start_soon(visit)
        session = await anext(sessions)
        assert session.body == b"hello" and (await program.sessions.find(session.id)).peer == peer.peer_id
        assert [each.id for each in await program.sessions.served("served")] == [session.id]
        assert (await session.push(b"1"), await session.push_nowait(b"2")) == (1, 2)
        assert await program.sessions.push_all("served", b"3") == (1, [])
        request = await anext(session)
        await request.after(b"5")
        await request.before(b"4")
        await request.respond(b"yes")
        with pytest.raises(AlreadyRespondedError):
            await request.respond(b"again")
        await (await anext(session)).fail("no")
        request_id = (await anext(session)).request_id
        await session.bind(request_id, b"6", "after")
        await session.respond(request_id, b"yes")
        await session.fail((await anext(session)).request_id, "no")
        await session.wait_responded()
        assert (await session.stats())["role"] == "server" and await is_cancelled(session.wait_closed())
        await session.end()
        await session.wait_closed()
    assert seen == [b"yes", b"yes", b"1", b"2", b"3", b"4", b"5", b"6"]
    with pytest.raises(SessionNotFoundError):
        await program.sessions.find("none")


@covers(Sessions="serve", Session="serve_requests")
async def test_a_session_ends_when_its_handler_returns(program, peer, me):
    async def greet(session):
        await session.push(b"hello")

    async def answer_all(session):
        await session.serve_requests(answer_between)

    await program.sessions.serve("greeted", greet)
    await program.sessions.serve("answered", answer_all)
    await program.handlers_ready()
    async with peer.sessions.open(me, "greeted") as session:
        assert [push.body async for push in session] == [b"hello"]
    async with peer.sessions.open(me, "answered") as session:
        assert await session.request(b"") == b"answer"
        assert [(await session.receive()).place for _ in range(2)] == ["before", "after"]


@covers(OpenSession="request")
async def test_a_clients_response_is_not_lost_to_a_reader_that_does_not_read(program, peer, opening):
    """A node raises in both cases. Programs of a client relied on an answer before responses were ordered."""

    async def ask(timeout_s):
        while True:
            try:
                return answers.append(await session.request(b"plain", timeout_s=timeout_s))
            except RequestTimeoutError as error:
                if opening == "node":
                    return answers.append(type(error))

    peer.sessions.serve("unread", push_first, on_request=answer_between)
    answers, has_read = [], trio.Event()
    async with program.sessions.open(peer.peer_id, "unread") as session, trio.open_nursery() as nursery:
        nursery.start_soon(after, has_read, ask, 0.2)
        await session.receive()
        has_read.set()
        # The reader's own task need not wait for the timeout. Threads inherit nothing, so the blocking client must.
        nursery.start_soon(ask, None if opening in ("daemon", "embedded") else 0.2)
    assert answers == [RequestTimeoutError if opening == "node" else b"answer"] * 2


async def after(event, function, *arguments):
    await event.wait()
    await function(*arguments)
