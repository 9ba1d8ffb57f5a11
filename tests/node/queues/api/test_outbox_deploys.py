"""An outbox keeps moving when relays come and go, a queue comes late, or the database is replaced."""

import os
import sqlite3
from contextlib import closing

import pytest
import trio

from dep2p.base.seams import time
from dep2p.calls.app_outbox.relay_database import AppOutboxDatabase
from dep2p.calls.app_outbox.relay_owner import OutboxRelayOwner
from dep2p.errors import StoreLockedError, StreamClosedError
from dep2p.protocols.queues.operations.offsets import DescribeProducer
from tests.node.queues.api.outbox_setup import App, Shaky, app  # noqa: F401  (a fixture)
from tests.node.queues.nodes import exported, queue_sides

# ruff: noqa: F811


async def bodies(queues, queue="jobs"):
    return [int(message.body) for message in await exported(queues, queue)]


# Relays come and go


async def test_the_older_relay_goes_on_once_the_newer_has_stopped(app, autojump_clock):
    async with queue_sides(1) as (broker,):
        await broker.queues.create("jobs")
        async with broker.queues.relay(app.path) as older:
            async with broker.queues.relay(app.path, poll_s=3_600) as newer:
                await newer.flush()
                app.order(1)
                with pytest.raises(StoreLockedError) as replaced:
                    await older.flush()
                assert older.problem == str(replaced.value)
                await newer.flush()
            app.order(2)
            await trio.sleep(6)
            assert await bodies(broker.queues) == [1, 2]
            app.order(3)
            await older.flush()
            assert (await bodies(broker.queues), older.problem) == ([1, 2, 3], "")


async def test_a_relay_that_waits_for_a_full_queue_keeps_its_outbox(app, autojump_clock):
    async with queue_sides(2) as (former, present):
        await former.queues.create("jobs")
        await present.queues.create("jobs", {"items_max": 1})
        await present.queues.publish("jobs", b"0")
        async with former.queues.relay(app.path, poll_s=2), present.queues.relay(app.path) as newer:
            app.order(1)
            await trio.sleep(120)
            async with present.queues.consume("jobs", "workers") as jobs:
                await (await anext(jobs)).finish()
            await newer.flush()
        assert (await bodies(former.queues), await bodies(present.queues)) == ([], [1])


def test_a_relay_hands_the_outbox_back_also_after_it_has_lost_its_connection(app):
    older, newer = AppOutboxDatabase(app.path, "dep2p_outbox"), AppOutboxDatabase(app.path, "dep2p_outbox")
    older.open()
    newer.open()
    newer.close()
    assert not older.take_back()
    newer.release()
    assert older.take_back()


def test_a_replaced_relay_that_stops_frees_nothing(app):
    first, second, third = relays = [AppOutboxDatabase(app.path, "dep2p_outbox") for _ in range(3)]
    for each in relays:
        each.open()
    second.release()
    assert not first.take_back()
    third.close()


def test_only_an_owner_that_is_known_to_be_older_is_replaced():
    of_0_12, ahead = b"\xff" * 16, b"\x7f" * 24
    assert OutboxRelayOwner.after(of_0_12).may_replace(of_0_12)
    assert not OutboxRelayOwner.after(of_0_12).may_replace(b"\x00" * 16)
    assert not OutboxRelayOwner(ahead).may_replace(OutboxRelayOwner.after(ahead).mark)


async def test_an_owner_is_marked_with_its_start_so_that_it_replaces_any_that_a_restore_brings_back(autojump_clock):
    earlier = OutboxRelayOwner.after(b"")
    await trio.sleep(1)
    later = OutboxRelayOwner.after(b"")
    assert later.may_replace(earlier.mark) and not earlier.may_replace(later.mark)
    assert int.from_bytes(later.released) == time.time_ns() // 1_000  # relays of other releases compare it


def test_a_relay_that_takes_its_outbox_back_goes_on_as_a_new_one(app):
    with closing(AppOutboxDatabase(app.path, "dep2p_outbox")) as older:
        older.open()
        app.order(1)
        first = older.step(None)
        older.step(first)
        older.missing["created meanwhile"] = None
        newer = AppOutboxDatabase(app.path, "dep2p_outbox")
        newer.open()
        newer.release()
        assert older.take_back() and not older.missing
        app.order(2)
        assert older.step(None).publisher != first.publisher


# The database is replaced


async def test_a_lone_relay_goes_on_after_a_restore_has_brought_back_an_earlier_owner(app, autojump_clock):
    async with queue_sides(1) as (broker,):
        await broker.queues.create("jobs")
        with closing(sqlite3.connect(":memory:")) as backup:
            async with broker.queues.relay(app.path) as relay:
                await relay.flush()
                app.db.backup(backup)
            async with broker.queues.relay(app.path) as relay:
                app.order(1)
                await relay.flush()
                backup.backup(app.db)
                app.order(2)
                await relay.flush()
        assert await bodies(broker.queues) == [1, 2]


async def test_a_relay_follows_a_replaced_file_once_that_has_an_outbox(tmp_path, autojump_clock):
    path, fresh = tmp_path / "app.db", tmp_path / "fresh.db"
    fresh.touch()
    async with queue_sides(1) as (broker,):
        await broker.queues.create("jobs")
        async with broker.queues.relay(path) as relay:
            await relay.flush()
            os.replace(fresh, path)
            await relay.flush()
            assert path.stat().st_size == 0  # tables of the relay would fail a restore into this file
            with closing(App(path)) as app:
                app.order(1)
                await relay.flush()
        assert await bodies(broker.queues) == [1]


def test_a_relay_that_stops_does_not_create_its_deleted_file_again(tmp_path):
    (path := tmp_path / "app.db").touch()
    database = AppOutboxDatabase(path, "dep2p_outbox")
    database.open()
    database.close()
    path.unlink()
    database.release()
    assert not path.exists()


# A queue comes late


@pytest.mark.parametrize("is_restarted", [False, True])
async def test_rows_wait_for_their_queue_while_others_go_on(app, is_restarted, autojump_clock):
    async with queue_sides() as (broker, requester):
        queues = requester.at(broker)
        await queues.create("jobs")
        app.order(1, 2, 3, queue="mails")
        app.order(4, queue="bills")
        app.order(5)
        if is_restarted:
            async with queues.relay(app.path) as relay:
                await relay.flush()
        async with queues.relay(app.path) as relay:
            await relay.flush()
            assert await bodies(queues) == [5]
            await queues.create("mails")
            await queues.create("bills")
            await trio.sleep(3)
        assert (await bodies(queues, "mails"), await bodies(queues, "bills"), app.left()) == ([1, 2, 3], [4], [])


async def test_a_row_that_waits_for_its_queue_is_handed_back_with_the_outbox(app, autojump_clock):
    async with queue_sides(1) as (broker,):
        async with broker.queues.relay(app.path) as older:
            async with broker.queues.relay(app.path, poll_s=3_600) as newer:
                await newer.flush()
                app.order(1)
                with pytest.raises(StoreLockedError):
                    await older.flush()
                await newer.flush()
            await trio.sleep(6)
            await broker.queues.create("jobs")
            app.order(2)
            await older.flush()
        assert (await bodies(broker.queues), app.left()) == ([1, 2], [])


@pytest.mark.parametrize("failures", [0, 3])
async def test_a_row_that_has_waited_goes_before_a_newer_one(app, failures, autojump_clock):
    class Unreachable(Shaky):
        failures = 0

        async def ask(self, request):
            if self.failures and isinstance(request, DescribeProducer):
                self.failures -= 1
                raise StreamClosedError("the broker is away")
            return await super().ask(request)

    async with queue_sides(1) as (broker,):
        queues = Unreachable(broker.engine, broker.rights)
        app.order(1)
        async with queues.relay(app.path) as relay:
            await relay.flush()
            await queues.create("jobs")
            queues.failures = failures
            app.order(2)
            await relay.flush()
        assert await bodies(queues) == [1, 2]


async def test_a_row_of_a_retired_queue_is_refused_once_and_costs_no_writes(app, autojump_clock):
    async with queue_sides(1) as (broker,):
        app.order(1, queue="retired")
        async with broker.queues.relay(app.path, poll_s=1) as relay:
            await relay.flush()
            version = app.db.execute("pragma data_version").fetchall()
            await trio.sleep(60)
            assert app.db.execute("pragma data_version").fetchall() == version
            assert relay.counts["refused"] == 1
    assert app.left()[0][2].startswith("QueueNotFoundError:")


async def test_a_row_that_an_earlier_release_has_refused_stays_refused(app, autojump_clock):
    app.order(1)
    app.db.executescript("update dep2p_outbox set error = 'QueueNotFoundError: there is no queue ''jobs'''")
    async with queue_sides(1) as (broker,):
        app.order(2)
        async with broker.queues.relay(app.path) as relay:
            await relay.flush()
            await broker.queues.create("jobs")
            await trio.sleep(10)
        assert await bodies(broker.queues) == [2]
