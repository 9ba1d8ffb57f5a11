"""A backup is one moment of a working store, and a damaged one replaces nothing."""

import os
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest
import trio

from dep2p.errors import StoreError
from dep2p.node.queues.broker.backup import write_backup
from dep2p.protocols.queues.message import NewMessage
from dep2p.protocols.queues.records import MessageRow, StoreBatch
from dep2p.storage.sqlite import integrity
from dep2p.storage.sqlite.backup import check_backup, restore
from dep2p.storage.sqlite.store import SqliteStore
from tests.node.queues.nodes import running_engine
from tests.protocols.queues.world import World
from tests.storage.finished_messages_setup import sweep


def test_commits_between_the_steps_are_in_the_copy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(integrity, "_COPY_PAGES", 16)
    store = SqliteStore(tmp_path / "q")
    store.open()
    world = World(store=store)
    queue = world.create()
    taker = world.consumer(world.channel(queue), 100)

    def work() -> None:
        world.publish(queue, b"stays", delay_s=86_400)
        world.publish(queue, *[os.urandom(500) for _ in range(20)])
        taker.finish_all()
        sweep(world)

    work()
    store.copy_to(tmp_path / "copy", work)
    store.close()
    assert check_backup(tmp_path / "copy").messages == queue.items > 10


@pytest.mark.parametrize("damage", ["body", "definition", "cut", "empty"])
async def test_a_damaged_backup_replaces_nothing(tmp_path: Path, damage: str) -> None:
    path, copy = tmp_path / "q", tmp_path / "copy"
    async with running_engine(SqliteStore(path)) as engine:
        await engine.create_queue("", "jobs")
        await engine.publish("", "jobs", [NewMessage(b"precious")])
        assert (await write_backup(engine, copy)).messages == 1
        with pytest.raises(FileExistsError):
            await write_backup(engine, copy)
    whole, before = copy.read_bytes(), path.read_bytes()
    broken = {
        "body": whole.replace(b"precious", b"precioos"),
        "definition": whole.replace(b"/jobs", b"/jabs"),
        "cut": whole[:-8_192],
        "empty": b"",
    }
    copy.write_bytes(broken[damage])
    with pytest.raises(StoreError, match=r"damaged|not a backup"):
        restore(copy, path)
    assert path.read_bytes() == before


async def test_a_cancelled_backup_leaves_no_file_and_a_working_store(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, scope = SqliteStore(tmp_path / "q"), trio.CancelScope()

    def cancelled_copy(target: Path, pause: Callable[[], None]) -> None:
        trio.from_thread.run_sync(scope.cancel)
        SqliteStore.copy_to(store, target, pause)

    monkeypatch.setattr(store, "copy_to", cancelled_copy)
    async with running_engine(store) as engine:
        await engine.create_queue("", "jobs")
        await engine.publish("", "jobs", [NewMessage(b"before")])
        with scope:
            await write_backup(engine, tmp_path / "copy")
        assert scope.cancelled_caught
        assert sorted(os.listdir(tmp_path)) == ["q", "q-tally", "q-wal"]
        await engine.publish("", "jobs", [NewMessage(b"after")])


def test_a_copy_without_a_log_outlives_a_crash_in_its_first_publish(tmp_path: Path) -> None:
    store = SqliteStore(tmp_path / "live" / "q")
    store.open()
    store.close()
    (tmp_path / "live" / "q-spare").unlink(missing_ok=True)
    store.open()
    crashes: list[Path] = []
    store.on_wait = lambda: crashes.append(shutil.copytree(tmp_path / "live", tmp_path / str(len(crashes))))
    store.commit(StoreBatch(appends=[MessageRow(1, 1, b"meta", b"body")], groups=[1]))
    store.close()
    assert crashes
    for folder in crashes:
        left = SqliteStore(folder / "q")
        left.open()
        assert left.load_partition(1).messages == 0
        left.close()
