"""Publishing inside the app's own transaction: what commits becomes one message, what does not becomes none."""

import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import trio

from dep2p.calls.app_outbox.app_outbox import create_outbox, publish_in
from dep2p.calls.app_outbox.away_shards import OutboxRefusal
from dep2p.calls.app_outbox.relay_database import AppOutboxDatabase
from dep2p.errors import QueueFullError, StoreError, StoreLockedError, StreamClosedError
from dep2p.node.queues.access import Rights
from dep2p.node.queues.broker.ownership import StoreOwnership
from dep2p.node.queues.public.outbox import OutboxRelay
from dep2p.node.queues.public.queues import Queues
from dep2p.node.queues.service.realm_queues import LocalQueues
from dep2p.testing import open_nodes
from tests.node.messaging.nodes import REALM
from tests.node.queues.api.outbox_setup import App, Shaky, app
from tests.node.queues.broker.exclusive_setup import until
from tests.node.queues.nodes import exported, queue_sides, running_engine

__all__ = ["app"]


async def _bodies(queues: Queues, queue: str = "jobs") -> list[int]:
    return [int(message.body) for message in await exported(queues, queue)]


async def test_what_commits_becomes_a_message_and_what_is_rolled_back_does_not(app: App) -> None:
    async with queue_sides() as (broker, requester):
        for queues in (broker.queues, requester.at(broker)):
            await queues.create("jobs")
            async with queues.relay(app.path, poll_s=0.01) as relay:
                first = len(await _bodies(queues))
                app.order(first + 1, first + 2)
                app.order(first + 3, commit=False)
                app.order(first + 3)
                with trio.fail_after(30):
                    await relay.flush()
                assert relay.counts["published"] == 3
                assert app.left() == []
        assert await _bodies(broker.queues) == [1, 2, 3, 4, 5, 6]
        (message, *_) = await broker.queues.peek("jobs")
        assert (message.key, message.headers) == ("k", {"n": 1})


async def test_the_relay_finds_out_by_itself(app: App) -> None:
    async with queue_sides(1) as (broker,):
        await broker.queues.create("jobs")
        async with broker.queues.relay(app.path, poll_s=0.01):
            app.order(1)
            async with broker.queues.consume("jobs", "c") as messages:
                with trio.fail_after(30):
                    assert (await anext(messages)).body == b"1"


async def test_what_was_published_and_not_removed_is_not_published_twice(app: App) -> None:
    """The crash between the two steps, as the next relay sees it."""
    async with queue_sides(1) as (broker,):
        queues = Shaky(broker.engine, broker.rights)
        await queues.create("jobs")
        app.order(*range(1, 31))
        queues.after = [StreamClosedError("the process dies here")]
        async with queues.relay(app.path, poll_s=0.01) as relay:
            with trio.fail_after(30):
                while not relay.problem:  # noqa: ASYNC110  (there is no event for it)
                    await trio.sleep(0.01)
        assert len(app.left()) == 30
        assert await _bodies(queues) == list(range(1, 31))
        app.order(31)
        async with queues.relay(app.path, poll_s=0.01) as relay:
            with trio.fail_after(30):
                await relay.flush()
        assert await _bodies(queues) == list(range(1, 32))
        assert queues.numbers == [1, 1, 31]
        assert broker.engine.registry.find(REALM, "jobs").counts["deduplicated"] == 1
        assert app.left() == []


async def test_a_busy_or_lost_place_is_tried_again(app: App, caplog) -> None:
    async with queue_sides(1) as (broker,):
        queues = Shaky(broker.engine, broker.rights)
        await queues.create("jobs")
        queues.before = [QueueFullError("full"), StreamClosedError("away"), StoreError("ill")]
        app.order(1, 2, 3)
        async with queues.relay(app.path, poll_s=0.01) as relay:
            with trio.fail_after(30):
                await relay.flush()
            assert relay.counts["failed"] == 3
            assert relay.problem == ""
        assert await _bodies(queues) == [1, 2, 3]
        assert queues.numbers == [1, 1, 1, 1]
    said = [text.partition(":")[0] for text in caplog.messages if text.startswith("the outbox")]
    assert said == ["the outbox is stalled"] * 2 + ["the outbox is moving again"]


async def test_a_refused_message_stays_with_its_error_and_the_others_go_on(app: App) -> None:
    async with queue_sides(1) as (broker,):
        await broker.queues.create("jobs", {"message_bytes_max": 3})
        app.order(1, 2, 30_000, 4)
        app.order(5, queue="nothing")
        async with broker.queues.relay(app.path, poll_s=0.01) as relay:
            with trio.fail_after(30):
                await relay.flush()
            assert relay.counts["refused"] == 2
            assert await _bodies(broker.queues) == [1, 2, 4]
            (large, missing) = app.left()
            assert "MessageTooLargeError" in large[2]
            assert "QueueNotFoundError" in missing[2]
            # Mended, it goes.
            await broker.queues.create("nothing")
            app.db.execute("update dep2p_outbox set error = null where queue = 'nothing'")
            app.db.commit()
            with trio.fail_after(30):
                await relay.flush()
            assert await _bodies(broker.queues, "nothing") == [5]


@pytest.mark.parametrize("is_numbered", [False, True])
@pytest.mark.parametrize(
    "harm", ["body = x'39'", "body = '2'", "attributes = x''", "queue = cast(x'ea6f6273' as text)"]
)
async def test_a_damaged_row_is_not_published_and_the_others_are(app: App, harm: str, is_numbered: bool) -> None:
    app.order(1, 2, 3)
    if is_numbered:
        database = AppOutboxDatabase(app.path, "dep2p_outbox")
        database.open()
        database.step(None)
        database.close()
    app.db.executescript(f"update dep2p_outbox set {harm} where id = 2")
    async with queue_sides(1) as (broker,):
        await broker.queues.create("jobs")
        async with broker.queues.relay(app.path, poll_s=0.01) as relay:
            with trio.fail_after(30):
                await relay.flush()
        assert await _bodies(broker.queues) == [1, 3]
    assert app.db.execute("select id from dep2p_outbox where error like '%checksum is wrong%'").fetchall() == [(2,)]


def test_an_app_publishes_into_a_table_without_checksums(tmp_path: Path) -> None:
    db = sqlite3.connect(tmp_path / "app.db")
    db.execute("create table dep2p_outbox (id integer primary key, queue, attributes, body, batch, error, destination)")
    publish_in(db, "jobs", b"1")
    create_outbox(db)
    publish_in(db, "jobs", b"2")
    assert db.execute("select checksum is null from dep2p_outbox order by id").fetchall() == [(1,), (0,)]
    db.close()


async def test_only_one_relay_at_a_time_publishes(app: App) -> None:
    async with queue_sides(1) as (broker,):
        await broker.queues.create("jobs")
        async with (
            broker.queues.relay(app.path, poll_s=0.01) as old,
            broker.queues.relay(app.path, poll_s=0.01) as new,
        ):
            for number in range(1, 40):
                app.order(number)
            with trio.fail_after(30):
                await new.flush()
                while "taken the outbox" not in old.problem and old.counts["published"]:
                    app.order(1_000 + old.counts["published"])
                    await trio.sleep(0.01)
        bodies = await _bodies(broker.queues)
        assert len(bodies) == len(set(bodies))
        assert [number for number in bodies if number < 1_000] == list(range(1, 40))


async def test_each_flush_ends_also_when_another_relay_has_the_outbox(app: App) -> None:
    async with queue_sides(1) as (broker,):
        await broker.queues.create("jobs")
        with trio.fail_after(30):
            async with (
                broker.queues.relay(app.path, poll_s=0.01) as old,
                broker.queues.relay(app.path, poll_s=3_600) as new,
            ):
                await new.flush()  # it has found the outbox empty, and looks again when it is told to
                app.order(1)
                with pytest.raises(StoreLockedError):
                    await old.flush()
                with pytest.raises(StoreLockedError):
                    await old.flush()
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(new.flush)
                    nursery.start_soon(new.flush)
        assert await _bodies(broker.queues) == [1]


async def test_a_flush_ends_with_the_block_of_its_relay(app: App) -> None:
    async with queue_sides(1) as (broker,):
        queues = Shaky(broker.engine, broker.rights)
        await queues.create("jobs")
        queues.before = [QueueFullError("full") for _ in range(100)]

        async def flush(relay: OutboxRelay) -> None:
            with pytest.raises(StreamClosedError, match="left in the outbox"):
                await relay.flush()

        app.order(1)
        with trio.fail_after(30):
            async with trio.open_nursery() as nursery:
                async with queues.relay(app.path, poll_s=0.01) as relay:
                    nursery.start_soon(flush, relay)
                    while not relay.problem:  # noqa: ASYNC110  (there is no event for it)
                        await trio.sleep(0.01)
            await flush(relay)
        assert [number for number, *_ in app.left()] == [1]


async def test_a_relay_that_was_replaced_does_not_take_the_outbox_back_when_it_connects_anew(app: App) -> None:
    old, new = AppOutboxDatabase(app.path, "dep2p_outbox"), AppOutboxDatabase(app.path, "dep2p_outbox")
    old.open()
    new.open()
    old.close()
    old.open()
    app.order(1)
    with pytest.raises(StoreLockedError):
        old.step(None)
    batch = new.step(None)
    assert batch is not None and len(batch.ids) == 1
    old.close()
    new.close()
    new.open()  # also the relay that has the outbox may connect anew
    assert new.step(batch) is None
    new.close()


async def test_an_outbox_of_another_name(app: App) -> None:
    create_outbox(app.db, table="mail")
    publish_in(app.db, "jobs", b"7", table="mail")
    app.db.commit()
    async with queue_sides(1) as (broker,):
        await broker.queues.create("jobs")
        async with broker.queues.relay(app.path, table="mail", poll_s=0.01) as relay:
            with trio.fail_after(30):
                await relay.flush()
        assert await _bodies(broker.queues) == [7]


class _Async:
    """A stand-in for an asynchronous connection."""

    async def execute(self, *_: object) -> None: ...


_Async.__module__ = "psycopg"


@pytest.mark.parametrize("connection", [object(), "app.db", _Async()])
def test_other_connections_are_refused(connection: Any) -> None:
    with pytest.raises(ValueError, match="connection"):
        publish_in(connection, "jobs", b"x")
    with pytest.raises(ValueError, match="connection"):
        create_outbox(connection)


@pytest.mark.parametrize("table", ["", "Orders", "a;drop table x", "1a", "a" * 41, "a b"])
def test_other_table_names_are_refused(app: App, table: str) -> None:
    with pytest.raises(ValueError, match="table"):
        publish_in(app.db, "jobs", b"x", table=table)
    with pytest.raises(ValueError, match="table"):
        create_outbox(app.db, table=table)


def test_a_malformed_message_is_refused_before_it_is_written(app: App) -> None:
    with pytest.raises(ValueError, match="name"):
        publish_in(app.db, "no such name!", b"x")
    with pytest.raises(ValueError, match="attributes"):
        publish_in(app.db, "jobs", b"x", headers={"h": "y" * 20_000})
    assert app.left() == []


async def test_a_database_that_cannot_be_opened_is_told_at_once(tmp_path: Path) -> None:
    async with running_engine() as engine:
        with pytest.raises(sqlite3.OperationalError):
            async with LocalQueues(StoreOwnership(engine), Rights.__new__(Rights), "").relay(
                tmp_path / "no" / "app.db"
            ):
                pass
        with pytest.raises(ValueError, match="poll_s"):
            LocalQueues(StoreOwnership(engine), Rights.__new__(Rights), "").relay(tmp_path / "app.db", poll_s=0)


async def test_new_rows_become_messages_after_the_database_was_restored(app: App) -> None:
    backup = sqlite3.connect(":memory:")
    async with queue_sides(1) as (broker,):
        await broker.queues.create("jobs")

        async def relay_orders(*numbers: int) -> None:
            async with broker.queues.relay(app.path) as relay:
                app.order(*numbers)
                await relay.flush()

        await relay_orders(1)
        app.db.backup(backup)
        await relay_orders(2, 3)
        backup.backup(app.db)
        await relay_orders(4, 5, 6)
        assert await _bodies(broker.queues) == [1, 2, 3, 4, 5, 6]
    backup.close()


@pytest.mark.parametrize("is_renumbered", [False, True])
def test_a_restore_under_a_running_relay_repeats_no_number(app: App, is_renumbered: bool) -> None:
    backup, database = sqlite3.connect(":memory:"), AppOutboxDatabase(app.path, "dep2p_outbox")
    database.open()
    app.order(1)
    first = database.step(None)
    app.db.backup(backup)
    app.order(2)
    second = database.step(first)
    assert database.step(second) is None
    backup.backup(app.db)
    assert database.step(None) == first  # the queue recognizes it
    if is_renumbered:
        database.send_to(first, ["elsewhere"])
        third = database.step(None)
    else:
        app.order(3)
        third = database.step(first)
    assert third.number == second.number and third.publisher != second.publisher
    database.close()
    backup.close()


def test_an_outbox_of_a_later_release_is_refused_and_left_untouched(app: App) -> None:
    app.db.execute("insert into dep2p_outbox_relay values (1, x'00', 1, x'00', 99, '9.0.0')")
    app.order(1)
    before = list(app.db.iterdump())
    database = AppOutboxDatabase(app.path, "dep2p_outbox")
    for use in (database.open, lambda: create_outbox(app.db)):
        with pytest.raises(StoreError, match=r"9\.0\.0 or later"):
            use()
    database.close()
    assert list(app.db.iterdump()) == before


def test_an_outbox_without_a_version_is_relayed(app: App) -> None:
    app.db.executescript(
        "drop table dep2p_outbox_relay;"
        "create table dep2p_outbox_relay (one integer primary key, publisher blob, next integer, owner blob)"
    )
    app.order(1)
    database = AppOutboxDatabase(app.path, "dep2p_outbox")
    database.open()
    assert [message.body for message in database.step(None).messages] == [b"1"]
    database.close()


def test_a_batch_that_a_restore_brings_back_keeps_its_number_under_a_later_relay(app: App) -> None:
    backup = sqlite3.connect(":memory:")
    old, new = AppOutboxDatabase(app.path, "dep2p_outbox"), AppOutboxDatabase(app.path, "dep2p_outbox")
    app.order(1, 2)
    old.set_apart(old.step(None), OutboxRefusal("MessageTooLargeError", "too large together"))
    first = new.step(None)
    app.db.backup(backup)
    second = new.step(first)
    with pytest.raises(sqlite3.Error):  # after a failure the relay searches again, and finds only the second batch
        new.send_to(second, [None])
    assert new.step(second) is None
    backup.backup(app.db)
    assert new.step(None) == first
    for each in (old, new, backup):
        each.close()


@pytest.mark.parametrize(
    "address",
    [
        "host=127.0.0.1 dbname=shop password=secret",
        "password = secret.db",
        "Server=127.0.0.1;Pwd=secret",
        "mysql+pymysql://shop:secret@127.0.0.1/shop",
        "jdbc:postgresql://127.0.0.1/shop?password=secret",
        " postgresql://shop:secret@127.0.0.1",
        "postgresql://shop:secret@[::1/shop",
        "postgresql://shop:secret%zz@127.0.0.1/shop",
        "mysql://shop:secret@127.0.0.1/shop",
        "shop:secret@127.0.0.1",
        "127.0.0.1:5432",
        "sqlite:///app.db",
        ":memory:",
        "",
    ],
)
def test_an_address_that_is_not_understood_is_refused_and_not_repeated(address, tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ValueError, match="address") as refusal:
        AppOutboxDatabase(address, "dep2p_outbox").open()
    assert "secret" not in str(refusal.value)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("name", ["app", "my app.db", "user=7.sqlite3", "./host=a", "a@b", Path("host=a")])
def test_a_file_may_have_an_unusual_name(name, tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    database = AppOutboxDatabase(name, "dep2p_outbox")
    database.open()
    database.close()
    assert (tmp_path / name).is_file()


@pytest.mark.parametrize("event", ["takeover", "restore"])
async def test_a_batch_that_was_divided_at_a_full_queue_may_come_again_whole(
    app: App, event: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dep2p.calls.queues.relay._WHOLE_TRIES", 1)
    app.order(1, 2, 3)
    with closing(AppOutboxDatabase(app.path, "dep2p_outbox")) as earlier, closing(sqlite3.connect("")) as backup:
        whole = earlier.step(None)
        app.db.backup(backup)
        async with open_nodes(1) as (node,):
            queues = node.queues.of()
            await queues.create("jobs", {"items_max": 3})
            await queues.create_channel("jobs", "workers")
            await queues.publish("jobs", b"0")
            async with queues.relay(app.path) as relay:
                await until(lambda: len(app.left()) == 1)
            assert await _bodies(queues) == [0, 1, 2]
            await queues.empty_all("jobs")
            if event == "takeover":
                await queues.publish_sequenced("jobs", whole.messages, (whole.publisher, whole.number))
                assert await _bodies(queues) == []
            else:
                backup.backup(app.db)
            async with queues.relay(app.path) as relay:
                await relay.flush()
            assert await _bodies(queues) == ([3] if event == "takeover" else [1, 2, 3])
