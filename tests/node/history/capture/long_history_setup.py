"""What `test_long_history.py` shares with other tests."""

import shutil
import sqlite3
from contextlib import asynccontextmanager, closing
from random import Random
from types import SimpleNamespace

import pytest
import trio

from dep2p import Identity, Node, Realm
from dep2p.node.history.capture.envelope import envelope_in, message_of
from dep2p.protocols.queues.columns import numbers_in
from dep2p.protocols.queues.operations.offsets import FindOffsets, ReadColumns
from dep2p.storage.sqlite.history import BlockHistory, DiskRoom
from tests.node.history.capture.capture_setup import all_of, gaps_marked
from tests.node.history.capture.small_blocks import small_blocks


class Hubs:
    """Nodes with a data directory each, which can start again."""

    def __init__(self, network, root):
        self._network, self.root, self._realm = network, root, Realm.generate("test")

    @asynccontextmanager
    async def run(self, name="hub", beside=None, *, is_killed=False):
        folder = self.root / name
        folder.mkdir(mode=0o700, exist_ok=True)
        host = self._network.host(Identity.load_or_create(folder / "node.key"))
        known = beside.listen_addrs() if beside else []
        async with Node.open(self._realm, host=host, identity=host.identity, data_dir=folder, bootstrap=known) as node:
            yield node
            if is_killed:
                await node.queue_store.engine.call(shutil.copytree, folder, self.root / "killed")
        self._network.remove(host.peer_id)
        if is_killed:
            shutil.rmtree(folder)
            (self.root / "killed").rename(folder)

    def sql(self, statement):
        with closing(sqlite3.connect(self.root / "hub/queues.sqlite")) as db, db:
            return db.execute(statement).fetchall()


@pytest.fixture
def hubs(network, tmp_path):
    with small_blocks():
        yield Hubs(network, tmp_path)


async def send(node, bodies):
    for body in bodies:
        await (await node.publish_reliably("sensors.rare" if body == b"13" else "sensors.a", body)).wait()
    await trio.sleep(3)


async def signed(node):
    engine, realm_id = node.queue_store.engine, node.membership().realm_id
    rows = await engine.inspector.read_log(realm_id, "readings", after=None, items_max=999)
    return [message_of(envelope_in(row.attributes), row.body) for row in rows]


async def read(node, topic="sensors.>", **start):
    async with node.subscribe(topic, **(start or {"since_s": 3_600})) as messages:
        return gaps_marked(await all_of(messages, 12))


async def columns(node, **more):
    queues, rows = node.queues.of(), []
    found = await queues.ask(FindOffsets(queue="readings", items_max=999))
    after = found.after
    while after < found.until.offset:
        page = await queues.ask(ReadColumns(queue="readings", after=after, until=found.until, **more))
        bounds, after = numbers_in(page.body_bounds), page.after
        numbers = zip(*map(numbers_in, (page.offsets, page.published_us, page.attribute_indexes)), strict=True)
        for at, (offset, at_us, label) in enumerate(numbers):
            rows.append((offset, page.bodies[bounds[at] : bounds[at + 1]], at_us, page.attributes[label]))
            if page.signed_header_bounds:
                start, end = numbers_in(page.signed_header_bounds)[at : at + 2]
                rows[-1] += (page.signed_headers[start:end],)
    return rows


DAMAGE = "update segments set data = zeroblob(99) where id = (select id from segments limit 1 offset 2)"


@pytest.fixture
def disk(monkeypatch):
    """A disk of 400 kB for messages, of which other files take ``others``."""
    state = SimpleNamespace(others=0, least_free=400_000)

    def room(history):
        with history._file.reading_rows() as db:
            free = 400_000 - state.others - db.execute("select sum(length(data)) from segments").fetchone()[0]
        state.least_free = min(state.least_free, free)
        return DiskRoom(max(0, free), 400_000)

    monkeypatch.setattr(BlockHistory, "room", room)
    monkeypatch.setattr("dep2p.protocols.capture.disk_budget._SLACK_BYTES", 10_000)
    return state


def photos(count):
    return [Random(number).randbytes(4_000) for number in range(count)]
