"""The Python fragments of the how-tos run as written. A test adds what its page takes for granted."""

import asyncio
import os
import re
import signal
import sqlite3
import tempfile
from contextlib import AsyncExitStack, asynccontextmanager, chdir, closing, suppress
from pathlib import Path
from types import SimpleNamespace

import anyio
import pytest

import dep2p
from dep2p import Realm
from dep2p.client import Client
from dep2p.testing import FaultProxy, MemoryNetwork, open_nodes
from tests.docs.guides_setup import PROGRAMS
from tests.docs.howto.fragments import (
    WAIT_S,
    embedded,
    fragments_of,
    recorder,
    run,
    running,
    subscribed,
    until,
    with_clients,
)
from tests.docs.howto.pages import HOWTO
from tests.docs.programs import daemon_in_a_realm

RUN_ELSEWHERE = {"blocking-programs", "many-sites", "monitoring", "nsq-clients", "ship", "simulate", "spark"}
NEEDS_A_SERVER = ("consumers", "pool.acquire")  # asyncpg has its own tests, in tests/sql/


def test_a_test_of_this_file_runs_each_fragment():
    source = Path(__file__).read_text()
    named = [*re.findall(r'\b(?:run|running)\(\s*"([\w-]+)",\s*"([^"]+)"', source), NEEDS_A_SERVER]
    left = [
        (page, fragment)
        for page in sorted({path.stem for path in HOWTO.glob("*.md")} - RUN_ELSEWHERE)
        for fragment in fragments_of(page)
        if fragment not in PROGRAMS.values() and not any(page == name and text in fragment for name, text in named)
    ]
    assert not left


def test_the_fragments_about_shipping_are_parts_of_the_example_that_the_tests_run():
    def unindented(text):
        return re.sub(r"(?m)^ +", "", text)

    example = unindented((HOWTO.parents[1] / "examples/desktop/board.py").read_text("utf-8"))
    fragments = fragments_of("ship")
    assert fragments and [each for each in fragments if unindented(each) not in example] == []


@with_clients
async def test_topics_are_published_and_read(ann, bob):
    ann_id, bob_id = await ann.peer_id(), await bob.peer_id()
    async with running("pubsub", "Lagged", client=ann) as printed:
        assert (await printed.receive())[::2] == (ann_id, b"hello")
        await subscribed(bob, "chat")
        await bob.publish("chat", b"hi")
        assert (await printed.receive())[::2] == (bob_id, b"hi")
    async with running("pubsub", "sensors.*.temp", client=ann) as printed:
        await until(lambda: bob.publish("sensors.hall.temp", b"20"))
        assert await printed.receive() == ("sensors.hall.temp", b"20")
    async with running("pubsub", "group=", client=ann):
        await subscribed(bob, "uploads")
        assert (await bob.publish("uploads", b"one")).sent_to == (ann_id,)


@with_clients
async def test_a_batch_counts_the_files_of_a_folder(ann, bob):
    await ann.queues.of().create("jobs")
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        for place in (anyio.Path("scans"), anyio.Path("inbox/scans")):
            await place.mkdir(parents=True)
            await (place / "a.png").write_bytes(b"abc")
        printed = []
        async with running("migrating", "inbox/scans", client=ann, anyio=anyio):
            await run("migrating", "submit_many", client=bob, os=os, print=lambda *values: printed.append(values))
    assert printed == [("a.png", 3)]


@with_clients
async def test_a_hook_wraps_a_topic_handler(ann, bob):
    printed = asyncio.Queue()
    given = {"client": ann, "print": lambda *values: printed.put_nowait(values[:2])}
    page = await run("handlers", "add_handler_hook", **given)
    try:
        await run("pubsub", "on_message", **given)
    finally:
        page.remove_hook()
    await until(lambda: bob.publish("alarms.hall", b"smoke"))
    assert [await printed.get() for _ in range(2)] == [("alarms.hall", b"smoke"), ("topic", "alarms.>")]


@with_clients
async def test_headers_are_sent_and_read(ann, bob, capsys):
    async with bob.subscribe("readings") as readings:
        await subscribed(ann, "readings")
        await ann.publish("readings", b"", headers={"unit": "K"})
        await run("pubsub", "trace_id", client=ann, trace_id="7", message=await anext(readings))
        assert capsys.readouterr().out.splitlines()[-1].startswith("K ")
        assert (await anext(readings)).headers == {"unit": "C", "trace": "7"}
    assert (await run("pubsub", "SigningPolicy")).PublicPubSub is dep2p.PublicPubSub


@with_clients
async def test_subscribers_answer_a_gather(ann, bob):
    async with running("pubsub", "wants_answer", client=bob):
        await subscribed(ann, "inventory")
        page = await run("pubsub", "client.gather", client=ann)
    assert list(page.result.answered) == [await bob.peer_id()] and page.answer.body == b"1200"


@with_clients
async def test_a_durable_subscriber_reads_a_captured_topic(ann, bob):
    async with running("history", "HistoryGap", client=ann) as printed:
        await until(lambda: bob.publish_reliably("sensors.hall", b"20"))
        assert await printed.receive() == ("sensors.hall", await bob.peer_id(), b"20")
    async with running("history", "storing", client=ann) as printed:
        assert await printed.receive() == ("storing", b"20")


@with_clients
async def test_a_subscriber_begins_with_the_retained_values(ann, bob):
    async with running("pubsub", "retain=True", client=ann) as printed:
        assert await printed.receive() == ({"state.valve": b"open"},)
        assert await printed.receive() == ("state.valve", b"open", "stored")


@with_clients
async def test_messages_are_delivered_reliably(ann, bob):
    handle, notified = recorder()

    @bob.on_notify("orders")
    async def on_order(notification):
        await handle(notification.body)

    await bob.handlers_ready()
    peer = await bob.peer_id()
    async with AsyncExitStack() as subscription:
        news = await subscription.enter_async_context(bob.subscribe("news"))
        await subscribed(ann, "news")
        async with running("delivery", "critical_peers", client=ann, peer=peer) as printed:
            assert await notified.get() == (await anext(news)).body == b"..."
            await subscription.aclose()  # which acknowledges the publish
            states = []
            while "acknowledged" not in states:  # the fragment sees only what is sent after it began to watch
                await (await ann.send(peer, "orders", b"", reliable=True)).wait()
                states += [printed.receive_nowait()[1] for _ in range(printed.statistics().current_buffer_used)]


@with_clients
async def test_the_readers_of_a_topic_are_followed(ann, bob):
    async with running("pubsub", "watch_topic_peers", client=ann) as printed:
        assert (await printed.receive())[0] == 0
        async with bob.subscribe("chat"):
            assert (await printed.receive())[0] == 1


@with_clients
async def test_a_service_is_offered_and_called(ann, bob):
    page = await run("services", "request_any", client=ann, photo=b"photo", shrink=lambda body: body[:2])
    assert page.small == await bob.request_any("resize", b"photo") == b"ph"
    assert (await run("services", "stream_any", client=ann)).frames == [b"a frame of scene 1"]


@with_clients
async def test_a_queue_is_created_and_consumed(ann, _bob):
    work, done = recorder()
    async with running("queues", "max_in_flight", client=ann, work=work):
        assert await done.get() == b"resize a.jpg"


@with_clients
async def test_consumers_and_producers(ann, bob):
    queues = ann.queues.of("team")
    charge, charged = recorder()
    await run("consumers", ").create(", client=ann)
    await until(lambda: bob.queues.find("orders"))
    async with running("consumers", "concurrency=8", client=bob, charge=charge):
        await until(lambda: queues.publish("orders", b"17"))
        assert await charged.get() == b"17"
    handle = (await run("consumers", "message.expired", render=bytes.upper, charge=charge)).handle
    await handle(SimpleNamespace(body=b"lost", expired=True))
    await handle(SimpleNamespace(body=b"held", expired=False))
    while (bill := await charged.get()) == b"17":
        continue
    assert bill == b"HELD"
    orders = await queues.create("polled")
    await run("consumers", "orders.producer", orders=orders)
    assert (await run("consumers", "simple_consumer", orders=orders)).message.body in (b"paid", b"sent")
    orders = await queues.create("ordered")

    async def handle(_message):
        pass

    await run("consumers", "fifo", orders=orders, handle=handle)
    assert (await queues.consumers("ordered", "billing")).exclusive


@with_clients
async def test_an_outbox_is_relayed(ann, _bob, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with closing(sqlite3.connect("app.db")) as db:
        db.executescript("create table orders (item)")
    orders = await ann.queues.of("team").create("orders")
    with closing(sqlite3.connect("app.db")) as db:
        given = {"client": ann, "sqlite3": SimpleNamespace(connect=lambda _path: db)}
        async with running("consumers", "create_outbox(db)", **given), orders.consume("billing") as messages:
            assert (await anext(messages)).body == b"created"


@with_clients
async def test_sessions_push_resume_and_answer(ann, bob):
    async def changes():
        yield b"change"
        await asyncio.Event().wait()

    server, bodies = await ann.peer_id(), asyncio.Queue()
    served = await run("sessions", "def feed", client=ann, changes=changes)
    async with running("sessions", "handle(push.body)", client=bob, server=server, handle=bodies.put_nowait):
        assert [await bodies.get(), await bodies.get()] == [b"snapshot", b"change"]
    async with bob.sessions.open(server, "prices") as session:
        await anext(session)
        token = await session.detach()
    resumed = await run("sessions", "token=saved", client=bob, server=server, saved=token)
    assert resumed.session.id == session.id

    ann.sessions.serve("quotes", served.feed, on_request=(await run("sessions", "request.before")).answer)
    await ann.handlers_ready()
    async with bob.sessions.open(server, "quotes") as session:
        assert await session.request(b"subscribe") == b"ok"

    await run("sessions", "def render", client=ann)
    async with running("sessions", "scene 1", client=bob, server=server) as printed:
        assert [await printed.receive() for _ in range(3)] == [(b"frame %d of scene 1" % each,) for each in range(3)]


@with_clients
async def test_a_reader_of_a_session_survives_a_deploy(ann, bob):
    async def feed(session):
        await session.push(b"snapshot")
        await session.wait_closed()

    async def last_feed(session):
        await session.push(b"deployed")

    stop, bodies = ann.sessions.serve("prices", feed), asyncio.Queue()
    follow = (await run("sessions", "def follow")).follow
    reader = asyncio.create_task(follow(bob, await ann.peer_id(), bodies.put_nowait))
    assert await bodies.get() == b"snapshot"
    stop()
    ann.sessions.serve("prices", last_feed)
    await reader
    assert bodies.get_nowait() == b"deployed"


@pytest.mark.real
def test_a_member_is_invited_and_removed():
    async def main():
        network, realm = MemoryNetwork(), Realm.generate("team")
        async with asyncio.timeout(WAIT_S), embedded(network, realm) as client, embedded(network) as other:
            async with other.reply("greet") as requests:
                page = asyncio.create_task(run("realms", "InviteTerms", client=client, other=other))
                request = await anext(requests)
                await request.respond(b"")
                await page
            assert request.body == b"hello"
            with pytest.raises(dep2p.NotMemberError, match="was removed"):
                await client.request(await other.peer_id(), "greet", b"")

    asyncio.run(main())


async def test_a_node_validates_messages_and_reserves_a_place_in_a_session(autojump_clock):
    async def lookup(_sender):
        return True

    async def snapshot():
        return b"first"

    async with open_nodes(2) as (ann, bob):
        page = await run("embedding", "no_spam", node=ann, lookup=lookup)
        with pytest.raises(dep2p.PublishRefusedError):
            await page.topic.publish(bytes(10_000), on_no_peers="ok")
        page.remove()
        await page.topic.publish(bytes(10_000), on_no_peers="ok")

        ann.sessions.serve("prices", (await run("embedding", "reserve()", snapshot=snapshot)).feed)
        async with bob.sessions.open(ann.peer_id, "prices") as session:
            assert [push.body async for push in session] == [b"first", b"second"]


@pytest.mark.real
async def test_a_fault_proxy_is_cut():
    page = await run("sessions", "FaultProxy", FaultProxy=FaultProxy, real_port=9)
    assert 0 < page.port < 65_536


@pytest.fixture
def daemon(tmp_path, monkeypatch):
    monkeypatch.setenv("DEP2P_DATA_DIR", str(tmp_path))
    with daemon_in_a_realm(tmp_path):
        yield


@pytest.mark.real
def test_a_worker_serves_until_sigterm(daemon):
    async def resize(_message):
        signal.raise_signal(signal.SIGTERM)

    async def main():
        async with Client.open() as client:
            images = await client.queues.create("images")
            worker = asyncio.create_task(run("handlers", "serve()", resize=resize))
            while signal.getsignal(signal.SIGINT) is on_interrupt:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            await images.publish(b"cat")
            await worker
            assert (await images.info()).channels[0].finished == 1

    def on_interrupt(*_):
        raise KeyboardInterrupt

    before = signal.signal(signal.SIGINT, on_interrupt)
    try:
        asyncio.run(main())
    finally:
        signal.signal(signal.SIGINT, before)


@pytest.mark.real
async def test_a_subscriber_sees_its_daemon_stop(daemon):
    await run("handlers", "reconnect_s=60")
    async with Client.open() as client, running("handlers", "away_s", client=client) as printed:
        await until(client.topics)
        await client.admin.shutdown()
        assert (await printed.receive())[0] == "the daemon is down:"


@with_clients
async def test_a_web_application_ends_with_its_subscriber(_ann, _bob):
    import uvicorn
    from fastapi import FastAPI

    clients = asyncio.Queue()
    handle, handled = recorder()

    @asynccontextmanager
    async def opened(**options):
        async with embedded(MemoryNetwork(), Realm.generate("team"), **options) as client:
            clients.put_nowait(client)
            yield client

    page = await run("handlers", "def lifespan", Client=SimpleNamespace(open=opened), handle=handle)
    server = uvicorn.Server(uvicorn.Config(FastAPI(lifespan=page.lifespan), port=0, log_config=None, ws="none"))
    signals = []
    before = signal.signal(signal.SIGTERM, lambda number, _frame: signals.append(number))
    try:
        serving = asyncio.create_task(server.serve())
        client = await clients.get()
        await client.queues.of("team").create("events", {"capture": "shop.>"})
        await client.publish_reliably("shop.placed", b"17")
        await handled.get()
        with suppress(dep2p.Dep2pError):  # as an operator would: the client's own leave_realm does not end it
            await client._transport.call("DELETE", "/v1/realms/team")
        await serving
    finally:
        signal.signal(signal.SIGTERM, before)
    assert signals == [signal.SIGTERM]


@with_clients
async def test_the_way_that_loses_nothing(ann, bob):
    async with running("which-way", "publish_reliably", client=ann) as printed:
        assert await printed.receive() == ("order 17",)
    bill, billed = recorder()
    async with running("which-way", "queues.find", client=bob, bill=bill):
        assert (await billed.get()).body == b"order 17"


@with_clients
async def test_several_messages_are_handled_at_once(ann, _bob):
    insert, inserted = recorder()
    await ann.queues.of("team").create("readings", {"capture": "sensors.>"})
    await ann.publish_reliably("sensors.hall", b"20")
    async with running("handlers", "hold()", client=ann, insert=insert):
        assert [each.body for each in await inserted.get()] == [b"20"]
    await run("handlers", "order_by", client=ann, insert=insert)
    assert [each.body for each in await inserted.get()] == [b"20"]


@with_clients
async def test_equal_peers_each_read_everything(ann, bob):
    async with running("equal-peers", "since_s", client=ann) as printed:
        assert await printed.receive() == (b"buy milk",)
        await until(bob.queues.hosts)
        for client in (ann, bob):
            async with running("equal-peers", "durable", client=client) as saved:
                assert await saved.receive() == (b"buy milk",)


@with_clients
async def test_a_topic_handler_shields_its_clean_up(ann, _bob):
    async with ann.subscribe("usage") as usage, running("handlers", "shield=True", client=ann) as printed:
        await until(lambda: ann.publish("uploads", "resize"))
        assert await printed.receive() == ("resize",)
        assert (await anext(usage)).body == b"resize"


@with_clients
async def test_the_cell_of_a_handler_runs_twice(ann, _bob):
    for _ in range(2):
        await run("handlers", "replace=True", client=ann)
    assert await ann.request(await ann.peer_id(), "greet", "bob") == b"hello bob"


@with_clients
async def test_a_program_sends_a_file(ann, bob):
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        await anyio.Path("video.mkv").write_bytes(b"frames")
        peer = await bob.peer_id()
        async with running("files", "receive_files", client=bob) as printed:
            await until(lambda: run("files", "send_file", client=ann, peer=peer))
            assert await printed.receive() == (Path("inbox/video.mkv"), await ann.peer_id())


@with_clients
async def test_values_and_a_folder_are_shared(ann, bob, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    async with running("state", "client.values", client=ann) as printed:
        assert await printed.receive() == (120, True)
        await bob.values("prices", int).delete("jam")
        assert await printed.receive() == ("jam", None, True)
    await anyio.Path("dist").mkdir()
    await anyio.Path("dist/index.html").write_text("hello")
    async with running("state", "follow_folder", client=bob) as printed:
        await run("state", "share_folder", client=ann)
        assert ((await printed.receive())[1] / "index.html").read_text() == "hello"
