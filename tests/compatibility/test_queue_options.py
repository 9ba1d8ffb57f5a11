"""Options that nobody has set stay so, in the stores of 0.15.0 and in shards that move between the releases."""

from contextlib import asynccontextmanager, closing

import pytest
import trio

import dep2p
from dep2p.errors import StoreError
from dep2p.protocols.queues.registry.codec import decode_value
from dep2p.storage.sqlite.store import SqliteStore
from dep2p.testing import MemoryNetwork
from tests.compatibility.conftest import COMMITS
from tests.simulation.previous_release import PREVIOUS_RELEASE, imported_release

OPEN = {"max_attempts", "delay_max_s", "dead_items_max", "order"}
MADE = {
    "plain": ({}, OPEN),
    "same": ({"max_attempts": 5, "delay_max_s": 3_600}, {"order", "dead_items_max"}),
    "other": ({"max_attempts": 2, "delay_max_s": 60, "dead_items_max": 7, "retention_s": 600}, {"order"}),
    "usual": ({"capture": "a.>"}, {*OPEN, "retention_s"}),
    "week": ({"capture": "b.>", "retention_s": 7 * 86_400}, OPEN),
    "last": ({"capture": "c.>", "capture_last": True}, OPEN),
}
"""The options of each queue, and those that are null after the conversion."""


@pytest.fixture
def old():
    return imported_release(COMMITS["0.15.0"])


@asynccontextmanager
async def node_of(release, network, invite, folder, number=0):
    key = bytes([number + 1]) * 32
    realm = release.Realm.from_invite(invite).realm if invite else release.Realm.generate("firm")
    host = network.host(dep2p.Identity(key))
    async with release.Node.open(realm, host=host, identity=release.Identity(key), data_dir=folder) as node:
        yield node


def reported(info):
    return {name: getattr(info.options, name) for name in info.options.__dataclass_fields__}, info.chosen


async def test_the_options_and_notes_of_a_store_become_nulls(autojump_clock, tmp_path, old):
    async with node_of(old, MemoryNetwork(), None, tmp_path) as node:
        queues, invite = node.queues.of("firm"), node.invite(shared_secret=True)
        before = {name: reported(await (await queues.create(name, made)).info()) for name, (made, _) in MADE.items()}
    for _ in range(2):
        async with node_of(dep2p, MemoryNetwork(), invite, tmp_path) as node:
            queues = node.queues.of("firm")
            assert {name: reported(await queues.info(name)) for name in MADE} == before
            for name, (made, _) in MADE.items():
                assert reported(await (await queues.create(name, made)).info()) == before[name]

    with closing(SqliteStore(tmp_path / "queues.sqlite")) as store:
        store.open()
        stored = store.load()
    options = {key.split("/")[-1]: decode_value(raw, key)["options"] for key, raw in stored.items() if "queue/" in key}
    nulls = {name: {option for option, value in each.items() if value is None} for name, each in options.items()}
    assert nulls == {name: expected for name, (_, expected) in MADE.items()}
    assert not [key for key in stored if key.endswith(("/chosen", "/usual-retention"))]
    assert (tmp_path / "queues.sqlite.format-5").exists()
    with pytest.raises(StoreError, match=r"Install dep2p 0\.16\.0"):
        async with node_of(old, MemoryNetwork(), invite, tmp_path):
            pass


@pytest.mark.parametrize("name", ["plain", "same"])
async def test_a_shard_keeps_its_choices_on_its_way_to_the_previous_release_and_back(autojump_clock, tmp_path, name):
    network, old = MemoryNetwork(), imported_release(PREVIOUS_RELEASE)
    async with (
        node_of(dep2p, network, None, tmp_path / "new") as new,
        node_of(old, network, new.invite(shared_secret=True), tmp_path / "old", 1) as earlier,
    ):
        await earlier.connect(new.listen_addrs()[0])
        queues = new.queues.of("firm")
        chosen = (await (await queues.create("jobs", MADE[name][0], nodes=["self"])).info()).chosen
        assert set(chosen) == MADE[name][0].keys()
        (shard,) = (await queues.info("jobs")).shards
        for target in (earlier, new):
            await queues.move("jobs", shard.partition, target.peer_id)
            await trio.sleep(60)
            (shard,) = (await queues.info("jobs")).shards
            assert shard.node == target.peer_id
            assert (await target.queues.of("firm").info(shard.shard)).chosen == chosen
