"""The Python fragments of the how-tos run as written. A test adds what its page takes for granted."""

import ast
import inspect
import re
import sqlite3
from contextlib import asynccontextmanager, closing
from types import SimpleNamespace

import pytest
import trio

import dep2p
import dep2p.client
from dep2p import Node, Realm
from dep2p.testing import FaultProxy, MemoryNetwork, open_nodes
from tests.docs.howto.pages import HOWTO
from tests.docs.programs import daemon_in_a_realm
from tests.docs.test_guides import GUIDES

RUN_ELSEWHERE = {*GUIDES, "nsq-clients", "opentelemetry", "simulate"}
NEEDS_A_SERVER = ("consumers", "pool.acquire")  # asyncpg has its own tests, in tests/sql/


def fragments_of(page):
    return re.findall(r"```python\n(.*?)```", (HOWTO / f"{page}.md").read_text("utf-8"), re.DOTALL)


async def run(page, text, **given):
    """Run the one fragment that has this text, and return its variables."""
    (fragment,) = [each for each in fragments_of(page) if text in each]
    names = {name: getattr(dep2p, name) for name in set(re.findall(r"\b[A-Z]\w+", fragment)) & set(dep2p.__all__)}
    names |= {"trio": trio, **given}
    done = eval(compile(fragment, page, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), names)
    if inspect.iscoroutine(done):
        await done
    return SimpleNamespace(**names)


@asynccontextmanager
async def running(page, text, **given):
    """Run a fragment that never ends. Yields the arguments of its calls of `print`."""
    send, printed = trio.open_memory_channel(100)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(lambda: run(page, text, print=lambda *values: send.send_nowait(values), **given))
        yield printed
        nursery.cancel_scope.cancel()


def recorder():
    """Return a handler, and the channel on which its arguments arrive."""
    send, calls = trio.open_memory_channel(100)
    return send.send, calls


def opens(node):
    """Return a stand-in for `Node`, whose `open` gives a node that is already on the memory network."""

    @asynccontextmanager
    async def open_node(*args, **options):
        inspect.signature(Node.open).bind(*args, **options)
        yield node

    return SimpleNamespace(open=open_node)


@pytest.fixture
async def team():
    async with open_nodes(2, realm=Realm.generate("team")) as nodes:
        yield nodes


async def spread():
    """Let subscriptions and member records arrive, in virtual time."""
    await trio.sleep(5)


def test_a_test_of_this_file_runs_each_fragment():
    source = inspect.getsource(inspect.getmodule(run))
    named = [*re.findall(r'\b(?:run|running)\(\s*"([\w-]+)",\s*"([^"]+)"', source), NEEDS_A_SERVER]
    left = [
        (page, fragment)
        for page in sorted({path.stem for path in HOWTO.glob("*.md")} - RUN_ELSEWHERE)
        for fragment in fragments_of(page)
        if not any(page == name and text in fragment for name, text in named)
    ]
    assert not left


async def test_topics_are_published_and_read(team, autojump_clock):
    ann, bob = team
    async with bob.subscribe("chat") as chat, running("pubsub", "Lagged", node=ann) as printed:
        assert (await anext(chat)).body == b"hello"
        await spread()
        await bob.publish("chat", b"hi")
        assert (await printed.receive())[::2] == (bob.peer_id, b"hi")
    async with running("pubsub", "sensors.*.temp", node=ann) as printed:
        await spread()
        await bob.publish("sensors.hall.temp", b"20")
        assert await printed.receive() == ("sensors.hall.temp", b"20")
    async with running("pubsub", "group=", node=ann):
        await spread()
        assert (await bob.publish("jobs", b"one")).sent_to == (ann.peer_id,)


async def test_headers_and_validators(team, autojump_clock, capsys):
    ann, bob = team
    topic = await ann.join("chat")
    async with bob.subscribe("chat") as chat:
        await spread()
        await topic.publish(b"", headers={"unit": "K"})
        await run("pubsub", "trace_id", topic=topic, trace_id="7", message=await anext(chat))
        assert capsys.readouterr().out.startswith("K ")
        assert (await anext(chat)).headers == {"unit": "C", "trace": "7"}

        async def lookup(_sender):
            return True

        page = await run("pubsub", "no_spam", topic=topic, lookup=lookup)
        with pytest.raises(dep2p.PublishRefusedError):
            await topic.publish(bytes(10_000))
        page.remove()
        await topic.publish(bytes(10_000))
    assert (await run("pubsub", "SigningPolicy")).PublicPubSub is dep2p.PublicPubSub


async def test_subscribers_answer_a_gather(team, autojump_clock):
    ann, bob = team
    async with running("pubsub", "wants_answer", node=bob):
        await spread()
        page = await run("pubsub", "node.gather", node=ann)
    assert list(page.result.answered) == [bob.peer_id] and page.answer.body == b"1200"


async def test_a_durable_subscriber_reads_a_captured_topic(team, autojump_clock):
    ann, bob = team
    async with running("history", "durable=", node=ann) as printed:
        await spread()
        await bob.publish("sensors.hall", b"20")
        assert await printed.receive() == ("sensors.hall", bob.peer_id, b"20")


async def test_messages_are_delivered_reliably(team, autojump_clock):
    ann, bob = team
    handle, notified = recorder()

    @bob.on_notify("orders")
    async def on_order(notification):
        await handle(notification.body)

    async with bob.subscribe("news") as news:
        topic = await ann.join("news")
        await spread()
        async with running("delivery", "critical_peers", node=ann, peer=bob.peer_id, topic=topic) as printed:
            assert await notified.receive() == (await anext(news)).body == b"..."
            await spread()
            await ann.send(bob.peer_id, "orders", b"", reliable=True)
            while (await printed.receive())[1] != "acknowledged":
                pass


async def test_a_service_is_offered_and_called(team, autojump_clock):
    ann, bob = team
    page = await run("services", "request_any", node=ann, caller=bob, photo=b"photo", shrink=lambda body: body[:2])
    assert page.small == b"ph"


async def test_a_queue_is_created_and_consumed(team, autojump_clock):
    ann, _ = team
    work, done = recorder()
    async with running("queues", "max_in_flight", Node=opens(ann), realm=None, peer=ann.peer_id, work=work):
        assert await done.receive() == b"resize a.jpg"


async def test_consumers_and_producers(team, autojump_clock):
    queues = team[0].queues.of("team")
    charge, charged = recorder()
    async with running("consumers", "concurrency=8", node=team[0], charge=charge):
        await spread()
        await queues.publish("orders", b"17")
        assert await charged.receive() == b"17"
    orders = await queues.create("polled")
    await run("consumers", "orders.producer", orders=orders)
    assert (await run("consumers", "simple_consumer", orders=orders)).message.body in (b"paid", b"sent")
    orders = await queues.create("ordered")

    async def handle(_message):
        pass

    await run("consumers", "fifo", orders=orders, handle=handle)
    assert (await queues.consumers("ordered", "billing")).exclusive


async def test_an_outbox_is_relayed(team, autojump_clock, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with closing(sqlite3.connect("app.db")) as db:
        db.executescript("create table orders (item)")
    orders = await team[0].queues.of("team").create("orders")
    with closing(sqlite3.connect("app.db")) as db:
        given = {"node": team[0], "sqlite3": SimpleNamespace(connect=lambda _path: db)}
        async with running("consumers", "create_outbox(db)", **given), orders.consume("billing") as messages:
            assert (await anext(messages)).body == b"created"


async def test_sessions_push_resume_and_answer(team, autojump_clock):
    ann, bob = team

    async def changes():
        yield b"change"
        await trio.sleep_forever()

    served = await run("sessions", "def feed", Node=opens(ann), realm=None, changes=changes)
    bodies = []
    async with running("sessions", "handle(push.body)", node=bob, server=ann.peer_id, handle=bodies.append):
        await spread()
    assert bodies == [b"snapshot", b"change"]
    async with bob.sessions.open(ann.peer_id, "prices") as session:
        await anext(session)
        token = await session.detach()
    resumed = await run("sessions", "token=saved", node=bob, server=ann.peer_id, saved=token)
    assert resumed.session.id == session.id

    ann.sessions.serve("quotes", served.feed, on_request=(await run("sessions", "request.before")).answer)
    async with bob.sessions.open(ann.peer_id, "quotes") as session:
        assert await session.request(b"subscribe") == b"ok"


async def test_a_member_is_invited_and_removed(autojump_clock):
    network = MemoryNetwork()
    host = network.host()
    async with (
        open_nodes(1, network=network) as (node,),
        Node.open(host=host, identity=host.identity) as other,
    ):
        greet, greeted = recorder()

        @other.on_request("greet")
        async def on_greet(request):
            await greet(request.body)
            return b""

        await run("realms", "InviteTerms", node=node, other=other)
        assert greeted.receive_nowait() == b"hello"
        with pytest.raises(dep2p.NotMemberError, match="was removed"):
            await node.request(other.peer_id, "greet", b"")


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
async def test_a_subscriber_sees_its_daemon_stop(daemon):
    names = {name: getattr(dep2p.client, name) for name in ("Client", "FeedInterrupted", "FeedResumed")}
    await run("restarts", "reconnect_s=60", **names)
    async with dep2p.client.Client.open() as client, running("restarts", "away_s", client=client, **names) as printed:
        while not await client.topics():  # noqa: ASYNC110  the daemon has no event for a new subscription
            await trio.sleep(0.01)
        await client.shutdown()
        assert (await printed.receive())[0] == "the daemon is down:"
