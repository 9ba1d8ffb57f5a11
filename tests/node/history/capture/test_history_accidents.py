"""A capture in blocks meets damage, wrong clocks and kills."""

import shutil
from random import Random
from types import SimpleNamespace

import pytest
import trio

from dep2p.config.loader import load_config
from dep2p.control.losses import DataLoss
from dep2p.daemon.api.app import ControlApp
from dep2p.daemon.api.context import open_control
from dep2p.errors import StoreError
from dep2p.storage.losses import LossRecord
from dep2p.storage.sqlite.backup import check_backup
from tests.node.history.capture.capture_setup import numbered
from tests.node.history.capture.long_history_setup import DAMAGE, columns, hubs, photos, read, send
from tests.node.history.capture.repair_setup import add_copy, network, stored
from tests.node.queues.conftest import machine_clock
from tests.node.realm.rights.matrix.ways import call_asgi

__all__ = ["hubs", "machine_clock", "network"]
YEAR_S = 365 * 86_400


async def consumed(hub, wait_s=15):
    bodies = []
    async with await hub.queue_store.engine.subscribe(hub.membership().realm_id, "readings", "work") as consumer:
        with trio.move_on_after(wait_s):
            while True:
                for each in await consumer.receive():
                    bodies.append(each.body)
                    consumer.finish([(each.partition, each.seq)])
    return bodies


async def by_offset(hub):
    return [row[1] for row in await columns(hub)]


async def fill(hub, **options):
    await add_copy(hub, **options)
    await hub.queues.of().create_channel("readings", "work")
    await send(hub, numbered(0, 40))


@pytest.mark.long_except("consumed-options0")
@pytest.mark.parametrize("options", [{}, {"ttl_s": 3_600}])
@pytest.mark.parametrize("reader", [consumed, by_offset])
async def test_every_reader_waits_for_a_damaged_block(autojump_clock, hubs, reader, options):
    async with hubs.run("other") as other:
        await add_copy(other)
        async with hubs.run(beside=other) as hub:
            await fill(hub, **options)
        hubs.sql(DAMAGE)
        async with hubs.run(beside=other) as hub:
            assert await reader(hub) == numbered(0, 40)
            await trio.sleep(5)
            assert not hub.losses.unacknowledged


async def test_a_channel_goes_on_without_an_absent_copy_and_that_stays_a_loss(autojump_clock, hubs):
    async with hubs.run("other") as other, hubs.run(beside=other) as hub:
        await add_copy(other)
        await fill(hub)
    hubs.sql(DAMAGE)
    async with hubs.run() as hub:
        assert await consumed(hub, 70) == [*numbered(0, 16), *numbered(24, 40)]
        async with hubs.run("other", beside=hub):
            await trio.sleep(20)
        assert await stored(hub) == numbered(0, 40)
        assert [each.count for each in hub.losses.unacknowledged] == [8]


@pytest.mark.long_except("0")
@pytest.mark.parametrize("correction_s", [-YEAR_S, 0])
async def test_a_boot_a_year_ahead_leaves_history_one_more_period(autojump_clock, machine_clock, hubs, correction_s):
    async with hubs.run() as hub:
        await add_copy(hub, retention_s=100)
        await send(hub, numbered(0, 40))
    for step_s in (YEAR_S, correction_s):
        machine_clock.wrong_by_s += step_s
        async with hubs.run() as hub:
            await trio.sleep(10)
            assert await stored(hub) == numbered(0, 40)
    async with hubs.run() as hub:
        await trio.sleep(110)
        assert await stored(hub) == []


async def test_retention_empties_an_idle_capture_and_its_readers_go_on_after_a_kill(autojump_clock, hubs):
    async with hubs.run(is_killed=True) as hub:
        await fill(hub)
        assert await consumed(hub) == await read(hub, durable="d", since_s=3_600) == numbered(0, 40)
        await hub.queues.of().set_retention("readings", retention_s=5)
        await trio.sleep(15)
    assert hubs.sql("select id from segments") == []
    async with hubs.run() as hub:
        await send(hub, [b"40"])
        assert await read(hub, durable="d") == await consumed(hub) == [b"40"]


async def test_a_block_that_has_vanished_fails_verification_and_stalls_no_channel(autojump_clock, hubs):
    async with hubs.run() as hub:
        await fill(hub)
    hubs.sql(VANISHED)
    with pytest.raises(StoreError, match="has 32 messages, and had 40"):
        check_backup(hubs.root / "hub/queues.sqlite")
    async with hubs.run() as hub:
        assert await consumed(hub) == [*numbered(0, 16), *numbered(24, 40)]


VANISHED = "delete from segments where id = (select id from segments limit 1 offset 2)"


@pytest.mark.parametrize("more", ["select 1", "delete from index_pages"])
async def test_a_block_that_has_vanished_is_a_gap_and_a_loss(autojump_clock, hubs, more):
    async with hubs.run() as hub:
        await add_copy(hub)
        for body in numbered(0, 40):
            await hub.publish("sensors.a", body)
            await trio.sleep(0.1)
    hubs.sql(VANISHED)
    hubs.sql(more)
    async with hubs.run() as hub:
        await trio.sleep(5)
        assert [each.count for each in hub.losses.unacknowledged] == [8]
        assert await read(hub) == await read(hub, "sensors.a") == [*numbered(0, 16), "gap", *numbered(24, 40)]


async def test_a_block_that_has_vanished_comes_back_from_another_copy(autojump_clock, hubs):
    async with hubs.run("other") as other:
        await add_copy(other)
        async with hubs.run(beside=other) as hub:
            await fill(hub)
        hubs.sql(VANISHED)
        async with hubs.run(beside=other) as hub:
            await trio.sleep(15)
            assert (await stored(hub), hub.losses.unacknowledged) == (numbered(0, 40), ())
    assert check_backup(hubs.root / "hub/queues.sqlite").messages == 40


@pytest.mark.long_except("0")
@pytest.mark.parametrize("seed", range(16))
async def test_another_copy_repairs_a_bad_sector_of_a_large_file(autojump_clock, hubs, monkeypatch, seed):
    monkeypatch.setattr("dep2p.storage.sqlite.file._QUICK_CHECK_BYTES_MAX", 0)
    rng = Random(seed)
    async with hubs.run("other") as other:
        await add_copy(other)
        async with hubs.run(beside=other) as hub:
            await add_copy(hub)
            await send(other, photos(40))
        places = [("segments", "leaf"), ("segments", "overflow"), ("index_pages", "leaf"), ("block_topics", "leaf")]
        table, kind = places[seed // 2 % 4]
        (at,) = rng.choice(hubs.sql(f"select pgoffset from dbstat where name = '{table}' and pagetype = '{kind}'"))
        with (hubs.root / "hub/queues.sqlite").open("r+b") as file:
            file.seek(at + 4_096 * (seed % 2))
            file.write(bytes(4_096))
        async with hubs.run(beside=other) as hub:
            await trio.sleep(20)
            await send(hub, [b"new"])
            assert (await stored(hub), hub.losses.unacknowledged) == ([*photos(40), b"new"], ())
    assert check_backup(hubs.root / "hub/queues.sqlite").messages == 41


def test_a_repair_hides_no_other_loss(tmp_path):
    def loss(count, place="queues"):
        return DataLoss(place=place, what="messages", cause="of damage", count=count)

    record = LossRecord(tmp_path)
    record.add(loss(1, "outbox"))
    record.add(loss(9))
    record.withdraw(loss(8))
    assert [each.count for each in LossRecord(tmp_path).unacknowledged] == [1, 1]
    record.withdraw(loss(1))
    assert record.latest.place == "outbox"
    record.add(loss(8))
    record.acknowledge()
    record.add(loss(1))
    record.withdraw(loss(8))
    assert record.latest.count == 1


@pytest.mark.parametrize(
    ("folder", "answer"),
    [("", b"set [node] backup_staging_dir"), ("absent", b"cannot use"), ("spare", b"SQLite format")],
)
async def test_a_backup_of_a_full_disk_is_staged_on_another(hubs, monkeypatch, folder, answer):
    def usage(path):
        return SimpleNamespace(free=0) if path == hubs.root / "hub" else shutil.disk_usage(path)

    monkeypatch.setattr("dep2p.storage.sqlite.live_copy.shutil", SimpleNamespace(disk_usage=usage))
    (hubs.root / "spare").mkdir()
    flags = {"node.data_dir": str(hubs.root / "hub"), "node.backup_staging_dir": folder and str(hubs.root / folder)}
    async with hubs.run() as hub, open_control(hub, load_config(flags=flags)) as control:
        await hub.queues.of().create("readings", {"capture": "sensors.>"})
        assert answer in (await call_asgi(ControlApp(control), "GET", "/v1/queue-backup", wait_s=60))[1]
    assert not list((hubs.root / "spare").iterdir())
