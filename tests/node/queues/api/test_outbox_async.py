"""The outbox with asynchronous connections: a row is there for the relay exactly when its transaction commits."""

import asyncio
import contextlib
import sqlite3

import aiosqlite
import asyncpg
import psycopg
import pytest

from dep2p import create_outbox_async, publish_in, publish_in_async
from dep2p.base.files.formats import LaterReleaseError
from dep2p.calls.app_outbox.relay_database import AppOutboxDatabase
from dep2p.protocols.queues.attributes import decode_attributes
from tests.storage import servers

pytestmark = pytest.mark.real


@pytest.fixture(scope="module")
def server():
    made = servers.postgres()
    made.start()
    yield made
    made.remove()


@contextlib.asynccontextmanager
async def _connected(driver, address):
    if driver == "asyncpg":
        async with asyncpg.create_pool(address, min_size=1) as pool, pool.acquire() as db:
            with pytest.raises(ValueError, match="acquire a connection"):
                await publish_in_async(pool, "jobs", b"x")
            yield db
    elif driver == "psycopg":
        async with await psycopg.AsyncConnection.connect(address, autocommit=True) as db:
            yield db
    else:
        async with aiosqlite.connect(address, isolation_level=None) as db:
            yield db


@pytest.mark.parametrize("driver", ["aiosqlite", "psycopg", "asyncpg"])
def test_only_a_committed_row_reaches_the_relay_and_a_later_format_is_refused(driver, request, tmp_path):
    address = tmp_path / "app.db" if driver == "aiosqlite" else request.getfixturevalue("server").url
    table = f"of_{driver}"

    async def main():
        async with _connected(driver, address) as db:
            await create_outbox_async(db, table=table)
            for end in ("rollback", "commit"):
                await db.execute("begin")
                await publish_in_async(db, "jobs", end.encode(), table=table, key="k")
                await db.execute(end)
            with pytest.raises(ValueError, match="publish_in_async"):
                publish_in(db, "jobs", b"x", table=table)

            with contextlib.closing(AppOutboxDatabase(address, table)) as relay:
                relay.open()
                batch = relay.step(None)
            assert [(each.body, decode_attributes(each.attributes).key) for each in batch.messages] == [
                (b"commit", "k")
            ]

            await db.execute(f"update {table}_relay set format = 99, oldest_reader = '99.0.0'")
            with pytest.raises(LaterReleaseError):
                await create_outbox_async(db, table=table)

    asyncio.run(main())


def test_a_blocking_connection_is_refused():
    with contextlib.closing(sqlite3.connect(":memory:")) as db, pytest.raises(ValueError, match="use publish_in"):
        asyncio.run(publish_in_async(db, "jobs", b"x"))
