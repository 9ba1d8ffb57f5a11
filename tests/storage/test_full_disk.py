"""Queues on a file system with no byte free, and in a Redis with no memory left.

More messages: DEP2P_TEST_FULL_ITEMS.
"""

import contextlib
import os
import signal
import sqlite3
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio

from dep2p.errors import StoreFullError
from dep2p.node.queues.broker.engine import QueueEngine
from dep2p.node.queues.types import SubscribeOptions
from dep2p.protocols.queues.message import NewMessage
from dep2p.protocols.queues.wire.frames import DeliveryResult, Settle
from dep2p.storage.delivery_store import DeliveryBatch, OutboxRow, SqliteDeliveryStore
from dep2p.storage.sqlite.store import SqliteStore
from tests.cli.real_daemons_setup import Person
from tests.node.queues.nodes import running_engine
from tests.storage import servers
from tests.storage.full_disk_setup import fill, small_disk

pytestmark = [pytest.mark.real, pytest.mark.timeout(240)]

_ITEMS = int(os.environ.get("DEP2P_TEST_FULL_ITEMS", "5000"))


@pytest.fixture
def disk(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """A file system that holds a little more than `_ITEMS` messages of 1 KiB."""
    folder = tmp_path_factory.mktemp("d")
    with small_disk(folder, 8_000_000 + _ITEMS * 1_150):
        yield folder


async def publish(engine: QueueEngine, name: str, most: int) -> list[bytes]:
    """Publish until the store refuses; return what it took."""
    taken: list[bytes] = []
    with contextlib.suppress(StoreFullError):
        while len(taken) < most:
            bodies = [os.urandom(1_024) for _ in range(100)]
            await engine.publish("", name, [NewMessage(body) for body in bodies])
            taken += bodies
    return taken


async def drain(engine: QueueEngine, count: int, disk: Path | None) -> list[bytes]:
    """Finish messages, each tenth as a dead letter; the other program takes what gets free."""
    got: list[bytes] = []
    async with await engine.subscribe("", "jobs", "w", SubscribeOptions(max_in_flight=100)) as consumer:
        while len(got) < count:
            came = await consumer.receive()
            got += [each.body for each in came]
            await consumer.confirm(
                [
                    DeliveryResult(Settle.FINISH if each.seq % 10 else Settle.REJECT, each.partition, each.seq)
                    for each in came
                ]
            )
            if disk is not None:
                fill(disk)
    return got


@pytest.mark.long_except("another")
@pytest.mark.parametrize("filler", ["itself", "another"])
async def test_all_but_publishing_works_with_no_byte_free(disk: Path, filler: str) -> None:
    async with running_engine(SqliteStore(disk / "q")) as engine:
        for name in ("jobs", "emptied", "deleted"):
            await engine.create_queue("", name)
            await engine.publish("", name, [NewMessage(b"pins the log", delay_s=86_400)])
        await engine.create_channel("", "jobs", "w")
        await engine.create_channel("", "jobs", "idle")  # so finishing frees nothing
        taken = await publish(engine, "jobs", 10**9 if filler == "itself" else _ITEMS)
        assert len(taken) >= _ITEMS
        fill(disk)
        assert not await publish(engine, "jobs", 100)
        got = await drain(engine, 1_000, disk)
    fill(disk)
    async with running_engine(SqliteStore(disk / "q")) as engine:
        assert not await publish(engine, "jobs", 100)
        assert await engine.empty("", "emptied") == 1
        await engine.delete_queue("", "deleted")
        await engine.delete_channel("", "jobs", "idle")
        got += await drain(engine, len(taken) - len(got), disk)
        assert got == taken
        assert await publish(engine, "jobs", 100), "the room of finished messages is the queue's again"
        await publish(engine, "jobs", 10**9)
        assert await engine.empty("", "jobs") > _ITEMS // 2
        assert await publish(engine, "jobs", 100)


def test_a_daemon_starts_on_a_full_disk_and_publishes_go_on_when_there_is_room(disk: Path, tmp_path: Path) -> None:
    with Person(tmp_path, "ann") as ann:
        ann.environment["DEP2P_DATA_DIR"] = str(disk / "ann")
        ann.start()
        ann.run("realm", "new", "team")
        ann.run("queue", "create", "jobs")
        ann.run("queue", "put", "jobs", "before")
        ann.kill(signal.SIGTERM)
        fill(disk)
        ann.start()
        large = os.urandom(50_000).hex()
        assert "D5302" in ann.run("queue", "put", "jobs", large, expect=6).stderr
        assert ann.run("queue", "consume", "jobs", "w", "--count", "1", "--raw").stdout == "before"
        (disk / "other").unlink()
        ann.run("queue", "put", "jobs", large)


def test_a_full_redis_refuses_only_publishes() -> None:
    import redis

    from dep2p.storage.redis.store import RedisStore

    server = servers.redis()
    server.start()

    async def main(client: redis.Redis) -> None:
        async with running_engine(RedisStore(server.url)) as engine:
            await engine.create_queue("", "jobs")
            taken = await publish(engine, "jobs", 300)
            client.config_set("maxmemory", "1")
        async with running_engine(RedisStore(server.url)) as engine:
            assert not await publish(engine, "jobs", 100)
            assert await drain(engine, 300, None) == taken
            client.config_set("maxmemory", "0")
            assert await publish(engine, "jobs", 100)

    try:
        with redis.Redis.from_url(server.url) as client:
            trio.run(main, client)
    finally:
        server.remove()


def test_an_outbox_of_schema_4_opens_with_no_byte_free_and_is_converted_when_there_is_room(disk: Path) -> None:
    path = disk / "outbox.sqlite"
    first, *later = rows = [OutboxRow("r", "p", number, 0, "news", "", b"", 0, b"x") for number in (1, 2, 3)]
    with contextlib.closing(SqliteDeliveryStore(path)) as store:
        store.commit(DeliveryBatch(added=[first]))
    with contextlib.closing(sqlite3.connect(path)) as db:
        db.execute("alter table outbox drop sum")
        db.executescript("alter table outbox drop following; alter table outbox drop followers; pragma user_version=4")
    fill(disk)
    with contextlib.closing(SqliteDeliveryStore(path)) as store:
        with pytest.raises(StoreFullError):
            store.commit(DeliveryBatch(added=later))
        (disk / "other").unlink()
        store.check(DeliveryBatch(added=later))
        assert store.load("r").rows == [first]
        store.commit(DeliveryBatch(added=later))
        assert store.load("r").rows == rows
    with contextlib.closing(SqliteDeliveryStore(path)) as store:
        assert store.load("r").rows == rows
