"""``dep2p verify --accept-damage`` after a bad sector, and the advice for a store that it does not repair."""

import contextlib
import sqlite3
from random import Random

import pytest
import trio

from dep2p import Identity, Node, StoreError
from dep2p.protocols.queues.records import DeadLetterRow, StoreBatch
from dep2p.storage.losses import LossRecord
from dep2p.storage.sqlite.file import PAGE_BYTES
from dep2p.storage.sqlite.store import SqliteStore
from dep2p.testing import MemoryNetwork
from tests.cli.backup_setup import write_sessions, write_small_files
from tests.cli.node_record_setup import TEAM, run_node, said

JOBS = [Random(number).randbytes(4_000) for number in range(100)]


def at_node(home, act):
    async def main():
        host = MemoryNetwork().host(Identity.load_or_create(home / "node.key"))
        async with Node.open(TEAM, data_dir=home, host=host) as node:
            return await act(node)

    return trio.run(main)


async def fill(node):
    """Leave job 0 with a failed attempt, job 1 finished, and the others waiting."""
    await node.queues.create("jobs")
    await node.queues.publish_many("jobs", JOBS[:90])
    for job in JOBS[90:]:
        await node.queues.publish("jobs", job)
    async with node.queues.consume("jobs", "workers", max_in_flight=2) as messages:
        first, second = await anext(messages), await anext(messages)
        await second.finish()
        await first.requeue(delay_s=0)


async def drain(node):
    """Return the numbers of the jobs that arrive, and the count of those reported as lost."""
    await node.queues.publish("jobs", b"last")
    got = []
    async with node.queues.consume("jobs", "workers") as messages:
        async for message in messages:
            await message.finish()
            if message.body == b"last":
                break
            got.append(JOBS.index(message.body))
    return set(got), sum(loss.count or 0 for loss in node.losses.unacknowledged)


@pytest.fixture
def store(home):
    at_node(home, fill)
    return home / "queues.sqlite"


def spoil(path, page):
    with path.open("r+b") as file:
        file.seek(page * PAGE_BYTES)
        file.write(bytes(512))
    return path.read_bytes()


def page_with(path, body):
    return path.read_bytes().index(body[:16]) // PAGE_BYTES


def root_of(path, table):
    with contextlib.closing(sqlite3.connect(f"file:{path}?immutable=1", uri=True)) as db:
        return db.execute("select rootpage from sqlite_master where name = ?", (table,)).fetchone()[0] - 1


def test_the_readable_jobs_are_saved_the_others_counted_and_the_original_kept(cli, home, store, tmp_path):
    damaged = spoil(store, page_with(store, JOBS[55]))
    with pytest.raises(StoreError, match="verify --accept-damage"):
        at_node(home, drain)
    assert cli("verify").code == 1 and store.read_bytes() == damaged
    done = cli("verify", "--accept-damage")
    assert done.code == cli("verify", "--accept-damage").code == cli("backup", str(tmp_path / "b.tar")).code == 0
    assert [each.read_bytes() for each in home.glob("queues.sqlite.damaged-*[0-9]")] == [damaged]
    (recorded,) = LossRecord(home).unacknowledged
    got, lost = at_node(home, drain)
    assert len(got) + lost == len(JOBS) - 1 and lost in (1, 2)
    assert f"gave up {lost} message" in said(done) and f"gave up {lost} message" in recorded.text


def test_later_damage_is_refused_again(cli, home, store):
    for job in (20, 80):
        damaged = spoil(store, page_with(store, JOBS[job]))
        with pytest.raises(StoreError, match="verify --accept-damage"):
            run_node(home)
        assert store.read_bytes() == damaged
        assert cli("verify", "--accept-damage").code == 0
        assert run_node(home)[1] == ["jobs"]


@pytest.mark.parametrize("table", ["dead", "done", "states", "tally", "starts", "reserve", "segments"])
def test_a_bad_sector_beside_the_jobs_costs_none_of_them(cli, home, store, table):
    spoil(store, root_of(store, table))
    assert cli("verify", "--accept-damage").code == 0
    assert bool(LossRecord(home).unacknowledged) == (table in ("dead", "done", "states"))
    assert at_node(home, drain)[0] >= {0, *range(2, len(JOBS))}


def test_the_dead_letters_around_a_bad_sector_are_saved(cli, home, store):
    letters = [DeadLetterRow(9, n, 9, n, 1, 1, bytes(29), Random(-n).randbytes(520)[20:], b"") for n in range(200, 300)]
    with contextlib.closing(SqliteStore(store)) as opened:
        opened.open()
        opened.commit(StoreBatch(dead_added=letters))
    spoil(store, page_with(store, letters[50].body))
    assert "an unknown number of dead letters" in said(cli("verify", "--accept-damage"))
    with (repaired := SqliteStore(store)).reading():
        saved = repaired.scan_dead_letters(9, 0, items_max=100)
    assert set(saved) < set(letters) and len(saved) >= 85


def test_a_file_without_its_settings_stays_and_the_advice_starts_the_node(cli, home, store, tmp_path):
    damaged = spoil(store, root_of(store, "definitions"))
    done = cli("verify", "--accept-damage")
    assert done.code == 1 and "cannot be repaired" in said(done) and store.read_bytes() == damaged
    store.rename(tmp_path / "away")
    assert cli("verify", "--accept-missing").code == 0
    assert run_node(home)[1] == []


def test_the_advice_for_a_damaged_outbox_starts_the_node_with_its_queues(cli, home, store, tmp_path):
    spoil(home / "delivery.sqlite", 0)
    with pytest.raises(StoreError, match=r"--accept-missing.*That loses the reliable messages"):
        run_node(home)
    assert "That loses the reliable messages" in said(cli("verify", "--accept-damage"))
    for each in (home / "delivery.sqlite", *home.glob("delivery.sqlite-wal")):
        each.rename(tmp_path / each.name)
    assert cli("verify", "--accept-missing").code == 0
    assert run_node(home)[1] == ["jobs"]


def test_mqtt_sessions_outlast_their_damaged_messages(cli, home):
    write_small_files(home)
    sessions = write_sessions(home)
    spoil(sessions, root_of(sessions, "segments"))
    done = cli("verify", "--accept-damage")
    assert done.code == 0 and "gave up 1 message" in said(done) and "1 sessions" in done.out
