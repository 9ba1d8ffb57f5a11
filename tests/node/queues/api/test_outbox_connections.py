"""The outbox with each kind of connection: in and outside a transaction, beside other workers, and with few rights."""

import asyncio
import itertools
import re
import sqlite3
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

import aiosqlite
import asyncpg
import psycopg
import psycopg2.extras
import pytest
import sqlalchemy
import trio
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from alembic.operations import Operations
from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from dep2p import create_outbox, create_outbox_async, publish_in, publish_in_async
from dep2p.calls.app_outbox.relay_database import AppOutboxDatabase
from dep2p.testing import open_nodes
from tests.docs.howto.pages import HOWTO
from tests.examples.programs import wait_for
from tests.storage import servers

pytestmark = pytest.mark.real
OUTSIDE = "outside a transaction"
AS_IN_0_1_AND_0_2 = (
    "drop index dep2p_outbox_waiting",
    "alter table dep2p_outbox drop column checksum",
    "alter table dep2p_outbox_relay drop column format",
    "alter table dep2p_outbox_relay drop column oldest_reader",
)


@pytest.fixture(scope="module")
def server():
    made = servers.postgres()
    made.start()
    with psycopg.connect(made.url) as db:
        db.execute("create role app login")
    yield made
    made.remove()


@pytest.fixture
def admin(server):
    with psycopg.connect(server.url, autocommit=True) as db:
        db.execute("drop schema public cascade; create schema public; grant usage on schema public to app")
        yield db


@pytest.fixture
def address(driver, server, admin, tmp_path):
    return str(tmp_path / "app.db") if "sqlite" in driver else server.url


def engine_url(driver, address):
    return f"sqlite+{driver}:///{address}" if "sqlite" in driver else address.replace(":", f"+{driver}:", 1)


def relayed(address):
    bodies, batch = [], None
    with closing(AppOutboxDatabase(address, "dep2p_outbox")) as relay:
        while batch := relay.step(batch):
            bodies += [each.body for each in batch.messages]
    return bodies


def connect(driver, address, *, autocommit=False):
    """Rows are no tuples, as in many apps."""
    if driver == "sqlite3":
        db = sqlite3.connect(address, isolation_level=None if autocommit else "DEFERRED")
        db.row_factory = lambda _cursor, _row: object()
        return closing(db)
    if driver == "psycopg":
        db = psycopg.connect(address, row_factory=psycopg.rows.scalar_row)
    else:
        db = psycopg2.connect(address, cursor_factory=psycopg2.extras.RealDictCursor)
    db.autocommit = autocommit
    return closing(db)


@contextmanager
def engine_of(driver, address):
    engine = sqlalchemy.create_engine(engine_url(driver, address))
    yield engine
    engine.dispose()


def roll_back_one_and_commit_one(db, given):
    create_outbox(given)
    db.commit()
    for end in ("rollback", "commit"):
        publish_in(given, "jobs", end.encode())
        getattr(db, end)()


@pytest.mark.parametrize("driver", ["sqlite3", "psycopg", "psycopg2"])
def test_a_connection_or_cursor_of_a_driver_publishes_what_commits(driver, address):
    with connect(driver, address) as db, closing(db.cursor()) as cursor:
        for given in (db, cursor):
            roll_back_one_and_commit_one(db, given)
            assert relayed(address) == [b"commit"]


@pytest.mark.parametrize("driver", ["pysqlite", "psycopg", "psycopg2"])
def test_sqlalchemy_publishes_what_commits_and_refuses_autocommit(driver, address):
    with engine_of(driver, address) as engine:
        with pytest.raises(ValueError, match="connection of your transaction"):
            publish_in(engine, "jobs", b"x")
        for make in (sqlalchemy.Connection, Session, lambda bind: scoped_session(sessionmaker(bind))):
            with closing(make(engine)) as db:
                roll_back_one_and_commit_one(db, db)
            with closing(make(engine.execution_options(isolation_level="AUTOCOMMIT"))) as db, db.begin():
                with pytest.raises(ValueError, match=OUTSIDE):
                    publish_in(db, "jobs", b"x")
            assert relayed(address) == [b"commit"]


@pytest.mark.parametrize("driver", ["pysqlite"])
def test_sqlalchemy_may_begin_the_transactions_of_sqlite_in_a_listener(driver, address):
    with engine_of(driver, address) as engine:
        sqlalchemy.event.listen(engine, "connect", lambda db, _record: setattr(db, "isolation_level", None))
        sqlalchemy.event.listen(engine, "begin", lambda db: db.exec_driver_sql("begin"))
        with engine.connect() as db:
            roll_back_one_and_commit_one(db, db)
    assert relayed(address) == [b"commit"]


@pytest.mark.parametrize("driver", ["aiosqlite", "psycopg", "asyncpg"])
def test_asynchronous_sqlalchemy_publishes_what_commits_and_refuses_autocommit(driver, address):
    async def kinds(engine):
        scoped = async_scoped_session(async_sessionmaker(engine), asyncio.current_task)
        for db in (await engine.connect(), AsyncSession(engine), scoped):
            yield db
            await db.close()

    async def main():
        engine = create_async_engine(engine_url(driver, address))
        async for db in kinds(engine):
            await create_outbox_async(db)
            await db.commit()
            for end in ("rollback", "commit"):
                await publish_in_async(db, "jobs", end.encode())  # the first statement of its transaction
                await getattr(db, end)()
            with pytest.raises(ValueError, match="publish_in_async"):
                publish_in(db, "jobs", b"x")
        async for db in kinds(engine.execution_options(isolation_level="AUTOCOMMIT")):
            with pytest.raises(ValueError, match=OUTSIDE):
                await publish_in_async(db, "jobs", b"x")
        await engine.dispose()

    asyncio.run(main())
    assert relayed(address) == [b"commit"] * 3


DJANGO = """
import sys
import pytest
from django.conf import settings
from django.db import connection, connections, transaction
from dep2p import create_outbox, publish_in

server = {"NAME": "postgres", "USER": "dep2p", "HOST": "127.0.0.1", "PORT": sys.argv[2]}
settings.configure(DATABASES={
    "default": {"ENGINE": "django.db.backends.sqlite3", "NAME": sys.argv[1]},
    "server": {"ENGINE": "django.db.backends.postgresql", **server},
})
for db, other in ((connection, "server"), (connections["server"], "default")):
    create_outbox(db)
    with transaction.atomic(db.alias):
        publish_in(db, "jobs", b"commit")
        with transaction.atomic(db.alias):
            publish_in(db, "jobs", b"rollback")
            transaction.set_rollback(True, db.alias)
    with transaction.atomic(other), pytest.raises(ValueError, match=f"using='{db.alias}'"):
        publish_in(db, "jobs", b"in the transaction of another database")
"""


def test_django_publishes_what_commits_and_refuses_a_call_outside_atomic(server, admin, tmp_path):
    # Django's settings would stay in this process.
    subprocess.run([sys.executable, "-c", DJANGO, tmp_path / "app.db", str(server.port)], check=True)
    assert relayed(tmp_path / "app.db") == relayed(server.url) == [b"commit"]


def test_psycopg2_is_refused_outside_a_transaction(server, admin):
    with connect("psycopg2", server.url, autocommit=True) as db:
        create_outbox(db)
        with pytest.raises(ValueError, match=OUTSIDE):
            publish_in(db, "jobs", b"x")
    assert relayed(server.url) == []


@pytest.mark.parametrize("driver", ["sqlite3", "psycopg", "aiosqlite", "asyncpg", "async psycopg"])
def test_the_drivers_are_refused_outside_a_transaction(driver, address):
    asynchronous = {
        "aiosqlite": lambda: aiosqlite.connect(address, isolation_level=None),
        "asyncpg": lambda: asyncpg.connect(address),
        "async psycopg": lambda: psycopg.AsyncConnection.connect(address, autocommit=True),
    }

    async def publish(body):
        if driver not in asynchronous:
            with connect(driver, address, autocommit=True) as db:
                return publish_in(db, "jobs", body)
        db = await asynchronous[driver]()
        try:
            await publish_in_async(db, "jobs", body)
        finally:
            await db.close()

    assert relayed(address) == []
    with pytest.raises(ValueError, match=OUTSIDE):
        asyncio.run(publish(b"refused"))
    assert relayed(address) == []


def create_earlier(db, changes):
    create_outbox(db)
    for change in changes:
        db.execute(change)


@pytest.mark.parametrize("is_upgrade", [False, True])
@pytest.mark.parametrize("end", ["commit", "rollback"])
def test_workers_create_or_upgrade_the_tables_at_once(server, admin, is_upgrade, end):
    def work(level):
        with psycopg.connect(server.url) as db:
            db.isolation_level = level
            create_outbox(db)
            publish_in(db, "jobs", b"x")

    if is_upgrade:
        create_earlier(admin, AS_IN_0_1_AND_0_2)
    with ThreadPoolExecutor(4) as workers, psycopg.connect(server.url) as first:
        create_outbox(first)
        results = workers.map(work, psycopg.IsolationLevel)
        wait_for("four waits", lambda: admin.execute("select 1 from pg_locks where not granted").rowcount == 4)
        getattr(first, end)()
        list(results)
    assert relayed(server.url) == [b"x"] * 4


def test_a_worker_or_relay_starts_while_another_worker_is_publishing(server, admin):
    create_earlier(admin, AS_IN_0_1_AND_0_2[:1])
    with admin.transaction(), psycopg.connect(server.url) as db:
        publish_in(admin, "jobs", b"x")
        create_outbox(db)
        assert relayed(server.url) == []


@pytest.mark.parametrize("changes", [0, 1, 4], ids=["current", "0.3", "0.1 and 0.2"])
def test_rights_to_the_rows_are_enough_for_the_tables_of_each_release(server, admin, changes):
    url = server.url.replace("dep2p@", "app@")
    with pytest.raises(psycopg.errors.InsufficientPrivilege):
        relayed(url)
    create_earlier(admin, AS_IN_0_1_AND_0_2[:changes])
    admin.execute("grant insert on dep2p_outbox to app")
    with psycopg.connect(url) as db:
        publish_in(db, "jobs", b"x")
    admin.execute("grant select, insert, update, delete on dep2p_outbox, dep2p_outbox_relay to app")
    assert relayed(url) == [b"x"]


def fill(db, count, error):
    db.execute(
        f"with recursive n(i) as (select 1 union all select i + 1 from n where i < {count}) "
        "insert into dep2p_outbox (queue, attributes, body, error) "
        f"select queue, attributes, body, {error} from n, dep2p_outbox where id = 1"
    )


@pytest.mark.parametrize("driver", ["sqlite3", "psycopg"])
@pytest.mark.parametrize("backlog", ["waiting, in an earlier table", "refused"])
def test_the_work_of_a_step_does_not_grow_with_the_backlog(driver, address, backlog):
    def work_of_steps(rows):
        with connect(driver, address) as db:
            for table in ("dep2p_outbox", "dep2p_outbox_relay"):
                db.execute(f"drop table if exists {table}")
            create_earlier(db, () if backlog == "refused" else AS_IN_0_1_AND_0_2)
            publish_in(db, "jobs", b"x")
            fill(db, rows, "'refused'" if backlog == "refused" else "null")
            fill(db, 1_000, "null")
            db.commit()
        with closing(AppOutboxDatabase(address, "dep2p_outbox")) as relay:
            batch = relay.step(None)
            work = work_meter(relay._db.driver)
            before = work()
            assert relay.step(relay.step(batch))
            return work() - before

    assert 0 < work_of_steps(20_000) < 2 * work_of_steps(1)


def work_meter(db):
    """Count SQLite's instructions, or the rows that PostgreSQL reads."""
    if isinstance(db, sqlite3.Connection):
        ticks = itertools.count()
        db.set_progress_handler(lambda: next(ticks) < 0, 10)
        return ticks.__next__

    def rows_read():
        db.execute("select pg_stat_force_next_flush()")
        read = "select seq_tup_read + idx_tup_fetch from pg_stat_user_tables where relname = 'dep2p_outbox'"
        return db.execute(read).fetchone()[0]

    return rows_read


def test_a_relay_names_the_outbox_of_another_schema_that_appears_after_its_start(server, admin, caplog, monkeypatch):
    monkeypatch.setattr("dep2p.calls.app_outbox.other_outboxes._LOOK_S", 0)
    with closing(AppOutboxDatabase(server.url, "dep2p_outbox")) as relay:
        assert relay.step(None) is None and not caplog.records
        admin.execute("create schema shop; set search_path = shop")
        create_outbox(admin)
        assert relay.step(None) is relay.step(None) is None
    admin.execute("drop schema shop cascade")
    (warning,) = caplog.messages
    assert "?options=-csearch_path%3Dshop" in warning


def test_each_tenants_relay_has_its_own_outbox(server, admin, caplog):
    admin.execute("create schema ann; create schema bob")
    urls = {name: f"{server.url}?options=-csearch_path%3D{name},public" for name in ("ann", "public", "bob")}
    for name, url in urls.items():
        assert relayed(url) == []
        with psycopg.connect(url) as db:
            publish_in(db, "jobs", name.encode())
    assert [relayed(url) for url in urls.values()] == [[b"ann"], [b"public"], [b"bob"]]
    assert relayed(server.url) == [] and not caplog.records
    admin.execute("drop schema ann, bob cascade")


def test_a_relay_makes_its_dropped_tables_again(server, admin):
    async def main():
        async with open_nodes(1) as (node,):
            await node.queues.of().create("jobs")
            async with node.queues.of().relay(server.url) as relay:
                await relay.flush()
                admin.execute("drop table dep2p_outbox, dep2p_outbox_relay")
                await relay.flush()
                with admin.transaction():
                    publish_in(admin, "jobs", b"1")
                await relay.flush()
            assert [each.body for each in await node.queues.of().peek("jobs")] == [b"1"]

    trio.run(main)


@pytest.mark.parametrize("driver", ["pysqlite", "psycopg"])
def test_the_recipe_for_alembic_creates_the_outbox_and_autogenerate_keeps_it(driver, address):
    page = (HOWTO / "consumers.md").read_text()
    (upgrade,), (hiding,) = re.findall(r"`(create_outbox\(op\..*?)`", page), re.findall(r"`include_name=(.*?)`", page)

    def dropped(db, **options):
        changes = compare_metadata(MigrationContext.configure(db, opts=options), sqlalchemy.MetaData())
        return {each.name for kind, each in changes if kind == "remove_table"}

    with engine_of(driver, address) as engine, engine.begin() as db:
        db.execute(sqlalchemy.text("create table unused (id integer)"))
        eval(upgrade, {"create_outbox": create_outbox, "op": Operations(MigrationContext.configure(db))})
        assert dropped(db) == {"unused", "dep2p_outbox", "dep2p_outbox_relay"}
        assert dropped(db, include_name=eval(hiding)) == {"unused"}
        publish_in(db, "jobs", b"1")
    assert relayed(address) == [b"1"]
