"""Each limit that the manual states is reached through default daemons, before and after their restart.

A row quotes its document with ``N`` in place of the number. The test reads the number from the document, so the row
fails when either the text or the product changes alone. A row can run twice on the same data.
"""

import contextlib
import re
import tempfile
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import NamedTuple

import pytest
import trio

from dep2p import Realm
from dep2p.client import Client
from dep2p.errors import Dep2pError, NoPeersSubscribedError
from dep2p.protocols.queues.flow.schedule import Timing
from tests.daemon.processes import DaemonProcess

DOCS = Path(__file__).parents[2] / "docs"
UNITS = {"": 1, " KiB": 1 << 10, " MiB": 1 << 20}
TEAM = "team"


class Pair(NamedTuple):
    """Clients of two default daemons in one realm, and a stack that is closed at the end of the row."""

    ann: Client
    bob: Client
    bob_id: str
    stack: AsyncExitStack
    bob_dir: Path


class Row(NamedTuple):
    document: str
    statement: str
    reach: Callable[[Pair, int], Awaitable[None]]
    is_long: bool

    def value(self):
        before, after = map(re.escape, self.statement.split("N"))
        text = " ".join((DOCS / self.document).read_text().split())
        found = re.search(rf"{before}(\d[\d,_]*)( KiB| MiB|){after}", text)
        assert found, f"{self.document} no longer says {self.statement!r}: quote its new words"
        return int(found[1].replace(",", "")) * UNITS[found[2]]


ROWS: list[Row] = []


def limit(document, statement, *, long=False):
    def add(reach):
        ROWS.append(Row(document, statement, reach, long))
        return reach

    return add


def refused(match):
    return pytest.raises((Dep2pError, ValueError), match=match)


async def each(count, call):
    """Call ``call(number)`` for all numbers below ``count``, 32 at a time."""

    async def some(first):
        for number in range(first, count, 32):
            await call(number)

    async with trio.open_nursery() as nursery:
        for first in range(32):
            nursery.start_soon(some, first)


async def publish(client, topic, body=b"hello"):
    """Publish as soon as the subscription has reached the publisher's daemon."""
    while True:
        with contextlib.suppress(NoPeersSubscribedError):
            return await client.publish(topic, body, realm=TEAM)
        await trio.sleep(0.05)


async def hears_all(pair, subscribed, published):
    feeds = [await pair.stack.enter_async_context(pair.bob.subscribe(name, realm=TEAM)) for name in subscribed]
    await each(len(published), lambda number: publish(pair.ann, published[number]))
    assert [(await anext(feed)).topic for feed in feeds] == published


async def echo(request):
    return bytes(request.body)


async def own_realm(client, name):
    """Join a realm for one row, since its state would use up the limits of the other rows."""
    if name not in [realm.name for realm in await client.realms()]:
        await client.join_realm(Realm.generate(name))
    return name


async def queue(queues, name, options=None):
    if name not in [each.name for each in await queues.listing()]:
        await queues.create(name, options)
    return name


# Topics


@limit("howto/pubsub.md", "may join N topics by name", long=True)
async def topics(pair, most):
    names = [f"room-{number}-".ljust(300, "x") for number in range(most)]
    await hears_all(pair, names, names)
    with refused("pubsub_topics_max"):
        await pair.stack.enter_async_context(pair.bob.subscribe("one-more", realm=TEAM))


@limit("howto/pubsub.md", "A message may be up to N including headers")
async def topic_message_bytes(pair, most):
    messages = await pair.stack.enter_async_context(pair.bob.subscribe("large", realm=TEAM))
    await publish(pair.ann, "large", bytes(most))
    assert len((await anext(messages)).body) == most
    with refused(str(most)):
        await publish(pair.ann, "large", bytes(most + 1))


@limit("reference/control-api.md", "name is 1 to N bytes of UTF-8")
async def topic_name_bytes(pair, most):
    await hears_all(pair, ["é" * (most // 2)], ["é" * (most // 2)])
    with refused(str(most)):
        await publish(pair.ann, "x" * (most + 1))


@limit("howto/pubsub.md", "may have N patterns")
async def patterns(pair, most):
    await hears_all(pair, [f"site{each}.*" for each in range(most)], [f"site{each}.door" for each in range(most)])
    with refused(f"{most} patterns"):
        await pair.stack.enter_async_context(pair.bob.subscribe("more.*", realm=TEAM))


@limit("howto/pubsub.md", "patterns of up to N tokens")
async def pattern_tokens(pair, most):
    await hears_all(pair, [".".join("*" * most)], [".".join("a" * most)])
    with refused(str(most)):
        await pair.stack.enter_async_context(pair.bob.subscribe(".".join("*" * (most + 1)), realm=TEAM))


@limit("howto/pubsub.md", "can be in N groups")
async def groups(pair, most):
    feeds = [pair.bob.subscribe("work", group=f"g{number}", realm=TEAM) for number in range(most + 1)]
    opened = [await pair.stack.enter_async_context(feed) for feed in feeds[:most]]
    with refused(str(most)):
        await pair.stack.enter_async_context(feeds[most])
    await publish(pair.ann, "work")
    assert [(await anext(feed)).body for feed in opened] == [b"hello"] * most


@limit("design/pubsub.md", "may run N gathers at once", long=True)
async def gathers(pair, most):
    await hears_all(pair, ["stock"], ["stock"])
    for _ in range(most):
        await pair.stack.enter_async_context(pair.ann.gather("stock", b"", realm=TEAM, timeout_s=600))
    with refused(f"{most} gathers"):
        await pair.stack.enter_async_context(pair.ann.gather("stock", b"", realm=TEAM, timeout_s=600))


@limit("reference/history.md", "can have N capturing queues")
async def capturing_queues(pair, most):
    queues = pair.bob.queues.of(await own_realm(pair.bob, "archive"))
    for number in range(most):
        await queue(queues, f"log{number}", {"capture": f"log{number}.>"})
    with refused(f"{most} capturing queues"):
        await queues.create("more", {"capture": "more.>"})


# Requests, streams and sessions


@limit("howto/services.md", "can offer N services")
async def services(pair, most):
    for number in range(most):
        pair.bob.on_request(f"s{number}", realm=TEAM, group="g")(echo)
    await pair.bob.handlers_ready()
    assert [await pair.ann.request_any(f"s{number}", b"x", realm=TEAM) for number in range(most)] == [b"x"] * most
    with refused(str(most)):
        await pair.stack.enter_async_context(pair.bob.reply("more", realm=TEAM, group="g"))


@limit("reference/config.md", "| `message_bytes_max` | `N` |")
async def request_bytes(pair, most):
    pair.bob.on_request("echo", realm=TEAM)(echo)
    await pair.bob.handlers_ready()
    assert len(await pair.ann.request(pair.bob_id, "echo", bytes(most), realm=TEAM)) == most
    with refused(str(most)):
        await pair.ann.request(pair.bob_id, "echo", bytes(most + 1), realm=TEAM)


@limit("reference/control-api.md", "(N opened by any one peer)", long=True)
async def streams_of_one_peer(pair, most):
    @pair.bob.on_stream("hold", realm=TEAM, concurrency=2 * most)
    async def hold(stream):
        await stream.send(b"open")
        await trio.sleep_forever()

    async def open_one():
        stream = await pair.stack.enter_async_context(pair.ann.stream(pair.bob_id, "hold", realm=TEAM))
        assert await anext(aiter(stream)) == b"open"

    await pair.bob.handlers_ready()
    for _ in range(most):
        await open_one()
    with refused("streams"):
        await open_one()


@limit("reference/config.md", "| `sessions_per_peer_max` | `N` |", long=True)
async def sessions_of_one_peer(pair, most):
    async def feed(session):
        await session.push(b"open")
        await trio.sleep_forever()

    async def open_one():
        session = await pair.stack.enter_async_context(pair.ann.sessions.open(pair.bob_id, "feed", realm=TEAM))
        assert (await session.receive()).body == b"open"

    pair.bob.sessions.serve("feed", feed, realm=TEAM)
    await pair.bob.handlers_ready()
    for _ in range(most):
        await open_one()
    with refused("sessions"):
        await open_one()


# Queues


@limit("reference/control-api.md", "up to N, atomically")
async def messages_in_one_publish(pair, most):
    queues = pair.ann.queues.at(pair.bob_id, realm=TEAM)
    name = await queue(queues, "batches")
    before = (await queues.info(name)).messages
    assert len(set(await queues.publish_many(name, [b"x"] * most))) == most
    assert (await queues.info(name)).messages == before + most


@limit("reference/queues.md", "can have N schedules")
async def schedules(pair, most):
    queues, never = pair.bob.queues, Timing(every_s=86_400, start_s=2**32)
    name = await queue(queues, "timed")
    await each(most, lambda number: queues.set_schedule(name, f"s{number}", never, b"go"))
    with refused(f"{most} schedules"):
        await queues.set_schedule(name, "more", never, b"go")
    assert len(await queues.schedules(name)) == most


@limit("reference/queues.md", "with messages of up to N")
async def schedule_bytes(pair, most):
    queues, never = pair.bob.queues, Timing(every_s=86_400, start_s=2**32)
    name = await queue(queues, "timed-large")
    await queues.set_schedule(name, "large", never, bytes(most))
    assert [len(each.body) for each in await queues.schedules(name)] == [most]
    with refused(str(most)):
        await queues.set_schedule(name, "large", never, bytes(most + 1))


@limit("reference/config.md", "| `queues_per_peer_max` | `N` |", long=True)
async def queues_of_one_member(pair, most):
    queues = pair.bob.queues.at(await pair.ann.peer_id(), realm=TEAM)
    for number in range(len(await queues.listing()), most):
        await queues.create(f"own{number}")
        await trio.sleep(1 / 20)  # queue_changes_per_peer_per_s
    with refused("queues_per_peer_max"):
        await queues.create("more")


@limit("reference/config.md", "| `queue_consumers_per_peer_max` | `N` |", long=True)
async def consumers_of_one_member(pair, most):
    queues = pair.ann.queues.at(pair.bob_id, realm=TEAM)
    name = await queue(queues, "shared")
    for _ in range(most):
        await pair.stack.enter_async_context(queues.consume(name, "workers"))
    with refused("queue_consumers_per_peer_max"):
        await pair.stack.enter_async_context(queues.consume(name, "workers"))


@limit("reference/python/queues.md", "| `dead_items_max` | `int` | `N` |", long=True)
async def dead_letters(pair, most):
    queues, count = pair.bob.queues, most * 6 // 10
    name = await queue(queues, "failing", {"dead_items_max": most})
    async with queues.consume(name, "workers", max_in_flight=1_000) as messages:
        before = (await queues.info(name)).dead
        for _ in range(count // 1_000):
            await queues.publish_many(name, [b"bad"] * 1_000)
            batch = [await anext(messages) for _ in range(1_000)]
            await each(1_000, lambda number, batch=batch: batch[number].reject("cannot be done"))
    await queues.dead_letters(name, "workers")
    info = await queues.info(name)
    assert info.dead == min(most, before + count)
    assert info.counts.get("dead_dropped_overflow", 0) == max(0, before + count - most)


# The daemon


@limit("reference/rights.md", "limited to N entries")
async def rights_of_a_token(pair, most):
    rights = [f"publish:t{number}" for number in range(most + 1)]
    await pair.bob.admin.create_token("wide", rights[:most])
    assert len((await pair.bob.admin.revoke_token("wide")).rights) == most
    with refused(str(most)):
        await pair.bob.admin.create_token("wider", rights)


@limit("reference/config.md", "| `realms_max` | `N` |", long=True)
async def realms(pair, most):
    for number in range(len(await pair.ann.realms()), most):
        await own_realm(pair.ann, f"realm{number}")
    with refused("realms_max"):
        await own_realm(pair.ann, "more")


@limit("reference/control-api.md", "A daemon allows N connections", long=True)
async def connections(pair, most):
    async def connect():
        await (await pair.stack.enter_async_context(Client.open(data_dir=pair.bob_dir))).status()

    for _ in range(most - most // 8 - 1):  # an eighth is reserved for other programs
        await connect()
    with refused("control_connections_max"):
        for _ in range(most // 8 + 1):
            await connect()


# The last row, because the daemon needs seconds to close them all.
@limit("reference/control-api.md", "N subscriptions and handlers", long=True)
async def subscriptions_and_handlers(pair, most):
    for number in range(most // 2):
        pair.bob.on_request(f"device-{number}", realm=TEAM)(echo)
        if number % 1_000 == 0:  # on a busy machine, starting all in one step outlasts the daemon's timeouts
            await pair.bob.handlers_ready()
    await pair.bob.handlers_ready()
    feeds = [await pair.stack.enter_async_context(pair.bob.subscribe("all", realm=TEAM)) for _ in range(most // 2)]
    with refused("control_subscriptions_max"):
        await pair.stack.enter_async_context(pair.bob.subscribe("all", realm=TEAM))
    assert await pair.ann.request(pair.bob_id, f"device-{most // 2 - 1}", b"x", realm=TEAM) == b"x"
    await publish(pair.ann, "all")
    assert {(await anext(feed)).body for feed in feeds} == {b"hello"}


class Daemons:
    def __init__(self, directory):
        self.directories = [Path(directory, name) for name in ("ann", "bob")]
        self.processes = []

    def start(self):
        self.processes = [DaemonProcess(each, "--log-level", "error") for each in self.directories]
        for process in self.processes:
            process.wait_ready()

    def close(self):
        for process in self.processes:
            process.close()


@pytest.fixture(scope="module")
def stored():
    with tempfile.TemporaryDirectory(prefix="dep2p-") as directory:
        yield Daemons(directory), Realm.generate(TEAM)


@pytest.fixture(scope="module", params=["first-run", "restarted"])
def daemons(stored):
    daemons, realm = stored

    async def join():
        async with AsyncExitStack() as stack:
            ann, bob = [await stack.enter_async_context(Client.open(data_dir=each)) for each in daemons.directories]
            await ann.join_realm(realm)
            await bob.join_realm(realm)
            await ann.connect((await bob.listen_addrs())[0])

    try:
        daemons.start()
        trio.run(join)
        yield daemons
        assert [process.end(timeout_s=120) for process in daemons.processes] == [0, 0]
    finally:
        daemons.close()


@pytest.mark.parametrize("row", ROWS, ids=lambda row: row.reach.__name__)
def test_the_manual_states_the_limit(row):
    assert row.value() > 0


@pytest.mark.real
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "row", [pytest.param(row, id=row.reach.__name__, marks=[pytest.mark.long] * row.is_long) for row in ROWS]
)
async def test_the_limit_is_reached(daemons, row):
    ann_dir, bob_dir = daemons.directories
    async with Client.open(data_dir=ann_dir) as ann, Client.open(data_dir=bob_dir) as bob, AsyncExitStack() as stack:
        await row.reach(Pair(ann, bob, await bob.peer_id(), stack, bob_dir), row.value())
