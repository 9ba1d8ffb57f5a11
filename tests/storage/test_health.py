"""A store that hangs is reported, releases its callers at the deadline, and does not hold up a stop."""

import itertools
import threading
import time
from functools import partial
from types import SimpleNamespace

import pytest
import trio
import trio.testing

from dep2p import Identity, Limits, Node
from dep2p.daemon.nsq.stats import health_of
from dep2p.errors import StoreError, StoreFullError, StoreUnknownError
from dep2p.node.delivery.base.journal import Journal
from dep2p.node.queues.broker.engine import QueueEngine
from dep2p.protocols.queues.message import NewMessage
from dep2p.storage import calls, health, writer_thread
from dep2p.storage.delivery_store import OutboxRow, SendWindowRow, SqliteDeliveryStore
from dep2p.storage.health import StoreHealth
from dep2p.storage.sqlite.store import SqliteStore
from dep2p.testing import MemoryNetwork
from tests.node.queues.nodes import queue_sides, running_engine


class Freezer:
    """Holds one method of a store in its thread, and moves the clock of the store's health."""

    def __init__(self):
        self.passed_s = 0.0
        self.error = None
        self._entered, self._thawed = threading.Event(), threading.Event()

    def hold(self, store, name):
        method = getattr(store, name)

        def held(*arguments, **options):
            self._entered.set()
            assert self._thawed.wait(60)
            error, self.error = self.error, None
            if error is not None:
                raise error
            return method(*arguments, **options)

        setattr(store, name, held)

    async def hangs_for(self, seconds):
        assert await trio.to_thread.run_sync(self._entered.wait, 60)
        self.passed_s += seconds

    def thaw(self):
        self._thawed.set()


@pytest.fixture
def freezer(monkeypatch):
    made = Freezer()
    monkeypatch.setattr(health, "time", SimpleNamespace(monotonic=lambda: made.passed_s))
    for module in (calls, writer_thread):
        monkeypatch.setattr(module, "POLL_S", 0.01)
    yield made
    made.thaw()


@pytest.fixture
def store(tmp_path):
    return SqliteStore(tmp_path / "queues.sqlite")


async def _publish(engine, body):
    return await engine.publish("", "jobs", [NewMessage(body)])


async def _error_of(call):
    with pytest.raises(StoreError) as raised:
        await call
    return raised.value


async def _bodies(engine):
    await engine.flush()
    rows = await engine.call(lambda: engine.store.scan(1, 1, items_max=9, bytes_max=999))
    return [row.body for row in rows]


async def _until(condition):
    while not condition():  # noqa: ASYNC110  (a thread sets it)
        await trio.sleep(0.005)


def _join_closers():
    for thread in threading.enumerate():
        if thread.name == "dep2p.close":
            thread.join(60)


@pytest.mark.parametrize("is_written", [True, False])
async def test_a_commit_past_its_deadline_is_neither_lost_nor_doubled(freezer, store, caplog, is_written):
    async with running_engine(store) as engine:
        await engine.create_queue("", "jobs")
        await _publish(engine, b"before")
        freezer.hold(store, "commit")
        freezer.error = None if is_written else StoreError("the disk failed")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(freezer.hangs_for, calls.DEADLINE_S)
            assert type(await _error_of(_publish(engine, b"unknown"))) is StoreUnknownError
        for call in (_publish(engine, b"refused"), engine.create_queue("", "other"), engine.flush(), engine.call(int)):
            assert "does not answer" in str(await _error_of(call))
        assert "does not answer" in engine.statistics()["problem"]
        assert engine.commits.health.is_down
        assert caplog.text.count("does not answer") == 1
        freezer.thaw()
        await _until(lambda: not engine.commits.health.is_silent)
        await _publish(engine, b"after")
        assert await _bodies(engine) == [b"before", *([b"unknown"] if is_written else []), b"after"]
        assert engine.queue_names("") == ["jobs"]
        assert engine.statistics()["problem"] == ""


async def test_a_slow_commit_is_reported_and_still_succeeds(freezer, store, caplog):
    async with running_engine(store) as engine:
        await engine.create_queue("", "jobs")
        freezer.hold(store, "commit")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_publish, engine, b"slow")
            await freezer.hangs_for(health.SILENT_S - 1)
            assert engine.statistics()["problem"] == ""
            await freezer.hangs_for(3)
            await _until(lambda: "has been waiting for 7 s" in caplog.text)
            freezer.thaw()
    assert "answers again" in caplog.text


async def test_upkeep_that_hangs_refuses_publishes(freezer, store):
    freezer.hold(store, "tidy")
    store.tidy_in_s = lambda: 0.0 if store.statistics().rows_written == 1 else None
    async with running_engine(store) as engine:
        await engine.create_queue("", "jobs")
        await _publish(engine, b"before")
        await freezer.hangs_for(calls.DEADLINE_S)
        assert type(await _error_of(_publish(engine, b"refused"))) is StoreError
        freezer.thaw()
        await _until(lambda: not engine.commits.health.is_silent)
        await _publish(engine, b"after")
        assert await _bodies(engine) == [b"before", b"after"]


@pytest.mark.parametrize("steps", [False, True])
async def test_a_read_that_hangs_has_a_deadline(freezer, store, steps):
    async with running_engine(store) as engine, trio.open_nursery() as nursery:
        freezer.hold(store, "load")
        nursery.start_soon(freezer.hangs_for, calls.READ_DEADLINE_S)
        read = engine.commits.read_in_steps(lambda _pause: store.load()) if steps else engine.call(store.load)
        assert "does not answer" in str(await _error_of(read))
        freezer.thaw()
        await _until(lambda: not engine.commits.health.is_silent)
        await engine.create_queue("", "jobs")


@pytest.mark.parametrize("method", ["open", "commit", "load_partition", "close"])
async def test_a_stop_leaves_a_silent_store_behind_which_closes_when_it_answers(freezer, store, method):
    async with running_engine(store) as engine:
        await engine.create_queue("", "jobs")
        await _publish(engine, b"acknowledged")
    frozen = SqliteStore(store.path)
    freezer.hold(frozen, method)
    engine = QueueEngine(frozen)

    async def use():
        await engine.open()
        await nursery.start(engine.run)
        try:
            await engine.create_channel("", "jobs", "workers")
        finally:
            nursery.cancel_scope.cancel()

    async with trio.open_nursery() as outer:

        async def freeze_then_stop():
            await freezer.hangs_for(health.SILENT_S)
            nursery.cancel_scope.cancel()

        outer.start_soon(freeze_then_stop)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(use)
        await engine.aclose()
    freezer.thaw()
    await trio.to_thread.run_sync(_join_closers)
    async with running_engine(SqliteStore(store.path)) as engine:
        assert await _bodies(engine) == [b"acknowledged"]


async def test_the_delivery_store_has_the_same_deadline(freezer, tmp_path):
    store = SqliteDeliveryStore(tmp_path / "delivery.sqlite")
    journal, events = Journal(store), []

    async def add(number):
        send, outcomes = trio.open_memory_channel(2)

        def report(what, error=None):
            events.append((number, what))
            send.send_nowait(error)

        addition = SimpleNamespace(
            rows=[OutboxRow("realm", "peer", number, 0, "name", "", b"", 0, b"body", 0)],
            notes={},
            refusals=None,
            may_spend=False,
            windows=lambda: {("realm", "peer"): SendWindowRow(bytes(8), number + 1)},
            accept=partial(report, "accepted"),
            refuse=partial(report, "refused"),
            doubt=partial(report, "doubted"),
        )
        journal.add(addition)
        if error := await outcomes.receive():
            raise error

    freezer.hold(store, "commit")
    async with trio.open_nursery() as nursery:
        await nursery.start(journal.run)
        nursery.start_soon(freezer.hangs_for, calls.DEADLINE_S)
        assert type(await _error_of(add(1))) is StoreUnknownError
        assert type(await _error_of(add(2))) is StoreError
        assert journal.health.is_down
        freezer.thaw()
        await journal.flush()
        await add(3)
        assert events == [(1, "doubted"), (2, "refused"), (1, "accepted"), (3, "accepted")]
        assert [row.number for row in (await journal.load("realm")).rows] == [1, 3]
        nursery.cancel_scope.cancel()
    await journal.aclose()


def test_only_an_error_that_other_nodes_could_avoid_makes_the_node_unready(freezer):
    state, refused = StoreHealth("here"), StoreError("this message is too large")
    refused.is_about_batch = True
    for error, is_down in ((StoreFullError("full"), False), (refused, False), (StoreError("gone"), True)):
        state.note_error(error, 0.0)
        assert (state.problem, state.is_down) == (str(error), is_down)
    freezer.passed_s += 60
    assert (state.problem, state.is_down) == ("gone", False)


@pytest.mark.parametrize("end", ["a message is stored", "none is refused any more"])
def test_upkeep_and_acknowledgements_do_not_hide_a_full_store(freezer, end):
    state = StoreHealth("here")
    state.note_error(StoreFullError("full"), 0.0)
    state.note_success(1.0)
    assert (state.problem, state.is_down) == ("full", False)
    if end == "a message is stored":
        state.note_success(2.0, took_messages=True)
    else:
        freezer.passed_s += 60
    assert state.problem == ""


async def test_the_ping_of_nsq_recovers_without_a_publish(freezer, store):
    async with running_engine(store) as engine:
        engine.commits.health.note_error(StoreFullError("full"), 0.0)
        assert health_of(engine) == "NOK - full"
        freezer.passed_s += 60
        assert health_of(engine) == "OK"


def test_a_jumping_clock_does_not_look_like_a_frozen_store(store):
    commit = store.commit
    store.commit = lambda batch: (time.sleep(0.05), commit(batch))[1]

    async def main():
        async with running_engine(store) as engine:
            await engine.create_queue("", "jobs")
            async with trio.open_nursery() as nursery:
                nursery.start_soon(_publish, engine, b"one")
                while not engine.commits.calls.is_busy:
                    await trio.lowlevel.checkpoint()
                clock.jump(3_600)
            assert await _bodies(engine) == [b"one"]

    clock = trio.testing.MockClock()
    trio.run(main, clock=clock)


async def test_a_call_that_is_old_after_a_pause_of_the_process_is_not_given_up(freezer, store, monkeypatch):
    polls = []

    def monotonic():
        polls.append(freezer.passed_s)
        return freezer.passed_s

    monkeypatch.setattr(calls, "time", SimpleNamespace(monotonic=monotonic))
    async with running_engine(store) as engine:
        await engine.create_queue("", "jobs")
        freezer.hold(store, "commit")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_publish, engine, b"paused")
            await freezer.hangs_for(600)
            await _until(lambda: polls.count(600) > 2)
            freezer.thaw()
        assert await _bodies(engine) == [b"paused"]


async def test_a_store_that_stays_silent_after_a_pause_still_misses_its_deadline(freezer, store, monkeypatch):
    ticks = itertools.count(0, 600)
    monkeypatch.setattr(calls, "time", SimpleNamespace(monotonic=lambda: next(ticks)))
    async with running_engine(store) as engine, trio.open_nursery() as nursery:
        await engine.create_queue("", "jobs")
        freezer.hold(store, "commit")
        nursery.start_soon(freezer.hangs_for, 600)
        assert type(await _error_of(_publish(engine, b"unknown"))) is StoreUnknownError
        freezer.thaw()


@pytest.mark.parametrize("drained_s", [0.0, Limits().drain_timeout_s])
async def test_two_frozen_stores_share_the_drain_time(freezer, tmp_path, drained_s):
    identity = Identity.generate()
    host = MemoryNetwork().host(identity)
    async with trio.open_nursery() as nursery:
        async with Node.open(data_dir=tmp_path, identity=identity, host=host) as node:
            await node.queues.create("jobs")
            commits = node._services.journal._commits, node.queue_store.engine.commits
            for each in commits:
                freezer.hold(each.store, "close")
            await node.drain()
            freezer.passed_s += drained_s

            async def hang():
                await _until(lambda: all(each.calls._is_closed and each.calls._in_store.locked() for each in commits))
                await _until(lambda: all(each.health._started_s is not None for each in commits))
                freezer.passed_s += health.LAST_CALL_S if drained_s else health.SILENT_S

            nursery.start_soon(hang)
        assert all(each.health.call_age_s for each in commits)
    freezer.thaw()
    await trio.to_thread.run_sync(_join_closers)


@pytest.mark.parametrize(("is_remote", "exclusive"), [(True, False), (True, True), (False, True)])
@pytest.mark.parametrize("call", ["finish", "touch"])
async def test_a_result_that_is_never_confirmed_has_a_deadline(autojump_clock, is_remote, exclusive, call):
    async with queue_sides() as (broker, worker):
        await broker.queues.create("jobs")
        await broker.queues.publish("jobs", b"job")
        broker.engine.when_durable = lambda _call: None
        queues = worker.at(broker) if is_remote else broker.queues
        async with queues.consume("jobs", "workers", exclusive=exclusive) as messages:
            message = await anext(messages)
            with pytest.raises(StoreUnknownError, match="did not confirm"):
                await (message.finish(durable=True) if call == "finish" else message.touch())
