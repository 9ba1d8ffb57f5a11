"""The relay of an outbox with a small queue, large rows, and a database that does not answer."""

import threading
import tracemalloc
from contextlib import closing

import anyio
import pytest
import trio

from dep2p import publish_in
from dep2p.calls.app_outbox.relay_database import AppOutboxDatabase
from tests.embedded.embedded_client_setup import in_memory
from tests.embedded.joined_publishes_setup import jobs_at
from tests.node.queues.api.outbox_setup import app as app


@pytest.mark.parametrize("place", ["own", "remote", "distributed"])
async def test_a_backlog_passes_through_a_queue_that_is_smaller_than_a_batch(autojump_clock, app, place):
    app.order(*range(8))
    got = []
    async with jobs_at(place, items_max=5, partitions=2) as queues, queues.relay(app.path) as relay:
        with trio.fail_after(60):
            async with queues.consume("jobs", "workers") as messages:
                while len(got) < 8:
                    got.append(int((message := await anext(messages)).body))
                    await message.finish()
            await relay.flush()
    assert (got, app.left(), relay.counts["published"]) == (list(range(8)), [], 8)


def test_a_step_reads_only_the_bodies_of_its_batch(app):
    for _ in range(20):
        publish_in(app.db, "jobs", bytes(200_000))
    app.db.commit()
    with closing(AppOutboxDatabase(app.path, "dep2p_outbox")) as database:
        database.open()
        tracemalloc.start()
        try:
            assert database.step(None).ids == [1]
            assert tracemalloc.get_traced_memory()[1] < 1_500_000
        finally:
            tracemalloc.stop()


@pytest.mark.long_except("asyncio")
@pytest.mark.real
def test_a_relay_reports_a_frozen_database_and_ends_without_it(run, app, monkeypatch):
    thawed, stuck, claim = threading.Event(), [], AppOutboxDatabase._claim

    def frozen(database):
        stuck.append(threading.current_thread())
        thawed.wait()
        return claim(database)

    async def main():
        async with in_memory() as client, client.queues.of().relay(app.path) as relay:
            while not (stuck and "has not answered" in relay.problem):  # noqa: ASYNC110
                await anyio.sleep(0.01)

    monkeypatch.setattr(AppOutboxDatabase, "_claim", frozen)
    monkeypatch.setattr("dep2p.calls.queues.relay._SILENT_S", 0.1)
    monkeypatch.setattr("dep2p.calls.queues.relay._CLOSE_S", 0.1)
    app.order(1)
    try:
        run(main)
    finally:
        thawed.set()
    [thread] = stuck
    assert thread.daemon  # or the program could not exit
    thread.join()
    assert app.db.execute("select batch from dep2p_outbox").fetchall() == [(None,)]
