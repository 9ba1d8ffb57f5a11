"""One process at a time owns a store on a server, whatever becomes of its connections, and whatever its release."""

import contextlib
import itertools
import subprocess
import sys
import zlib
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest
import redis

from dep2p import __version__
from dep2p.base.files.formats import LaterReleaseError
from dep2p.errors import StoreLockedError
from dep2p.protocols.queues.records import MessageRow, StoreBatch
from dep2p.storage import lease
from dep2p.storage.mysql.store import MysqlStore
from dep2p.storage.postgres.shared_store import PostgresStores
from dep2p.storage.postgres.store import PostgresStore
from dep2p.storage.redis.store import RedisStore
from dep2p.storage.shared_store import StoreOwner

pytestmark = [pytest.mark.real, pytest.mark.timeout(120)]
everywhere = pytest.mark.parametrize("place", ["postgres", "pgbouncer", "mariadb", "redis"], indirect=True)
in_both = pytest.mark.parametrize("place", ["postgres", "redis"], indirect=True)
in_postgres = pytest.mark.parametrize("place", ["postgres", "pgbouncer"], indirect=True)
FOREVER_S = 3_600.0
_numbers = itertools.count()


class Place:
    """A schema or a prefix of one test."""

    def __init__(self, url, stack):
        self.url, self.stack, self.name = url, stack, f"lease{next(_numbers)}"
        self.is_redis = url.startswith("redis")

    def store(self, lease_s=FOREVER_S, url=""):
        if self.is_redis:
            made = RedisStore(self.url, prefix=f"{self.name}:", lease_s=lease_s)
        elif self.url.startswith("mysql"):
            made = MysqlStore(self.url, prefix=f"{self.name}_", lease_s=lease_s)
        else:
            made = PostgresStore(url or self.url, schema=self.name, lease_s=lease_s)
        self.stack.callback(made.close)
        return made

    def opened(self, lease_s=FOREVER_S, url=""):
        made = self.store(lease_s, url)
        made.open()
        return made

    def connect(self):
        if self.is_redis:
            return self.stack.enter_context(redis.Redis.from_url(self.url, single_connection_client=True))
        return self.stack.enter_context(psycopg.connect(self.url, autocommit=True, prepare_threshold=None))


@pytest.fixture
def place(request, running_servers):
    with contextlib.ExitStack() as stack:
        yield Place(running_servers(request.param).url, stack)


@pytest.fixture
def elsewhere(monkeypatch):
    """Every holder looks like a process on another machine."""

    class Nothing(set):
        def add(self, holder):
            pass

    monkeypatch.setattr(lease, "_pid_space", lambda: "unknown")
    monkeypatch.setattr(lease, "_held_here", Nothing())


def _batch(seq):
    return StoreBatch(appends=[MessageRow(1, seq, b"m", b"%d" % seq)], groups=[1])


def _seqs(store):
    return [row.seq for row in store.scan(1, 1, items_max=99, bytes_max=1 << 20)]


@pytest.mark.long_except("postgres", "mariadb", "redis")
@everywhere
def test_a_replacement_takes_over_from_a_silent_owner_whose_connection_is_open(place, elsewhere):
    first = place.opened(lease_s=0.3)
    first.commit(_batch(1))
    second = place.opened()
    assert not first.is_held()
    for write in (lambda: first.commit(_batch(2)), first.tidy):
        with pytest.raises(StoreLockedError, match="taken over by another process"):
            write()
    first.close()
    second.commit(_batch(2))
    assert _seqs(second) == [1, 2]


@in_both
def test_an_owner_on_another_machine_that_writes_is_not_replaced(place, elsewhere):
    first = place.opened()
    with ThreadPoolExecutor() as threads:
        second = threads.submit(place.opened)
        while not second.done():
            first.commit(StoreBatch())
    with pytest.raises(StoreLockedError, match="in use by another process"):
        second.result()
    first.commit(_batch(1))


@in_both
def test_an_idle_owner_renews_its_lease(place):
    store = place.opened()
    now_s = lease.boot_s()
    store._lease.renewed(now_s - FOREVER_S)
    assert (store.is_held(), store.tidy_in_s()) == (False, 0.0)
    store.tidy()
    assert store.is_held()


@in_both
def test_a_restart_on_the_same_machine_does_not_wait_for_the_lease(place, monkeypatch):
    ended = subprocess.Popen([sys.executable, "-c", ""])
    ended.wait()
    with monkeypatch.context() as patch:
        patch.setattr(lease.os, "getpid", lambda: ended.pid)
        first = place.store()
    first.open()
    assert place.opened().term == first.term + 1


def test_a_server_clock_that_was_set_back_delays_a_replacement_by_one_lease_only():
    owner = StoreOwner(term=1, peer="gone", silent_s=-86_400.0, lease_s=0.1)
    assert lease.wait_until_free(lambda: owner, "there") is owner


@in_postgres
def test_a_transaction_of_a_lost_connection_does_not_lock_its_own_node_out(place):
    store = place.opened()
    store.commit(_batch(1))
    lost, store._db = store._db, None  # the node has given it up, and the server has not heard of that
    with contextlib.closing(lost):
        lost.execute("begin")
        store._row.begin_batch(lost, 99, after=0)
        store.commit(_batch(2))
    assert _seqs(store) == [1, 2]


@pytest.mark.parametrize("place", ["redis"], indirect=True)
def test_a_batch_that_arrives_late_over_a_lost_connection_changes_nothing(place):
    store = place.opened()
    sent, step = [], store._step
    store._step = lambda **call: (sent.append(call), step(**call))[1]
    store.commit(StoreBatch(definitions={"key": b"old"}))
    store.commit(StoreBatch(definitions={"key": b"new"}))
    step(**sent[0])
    assert store.load() == {"key": b"new"}


@in_postgres
def test_a_store_leaves_nothing_in_a_connection_and_prepares_statements_only_without_a_pooler(place, running_servers):
    state = (
        "select array(select name from pg_settings where source = 'session' and name not in "
        "('application_name', 'client_encoding')), exists(select 1 from pg_prepared_statements), "
        "(select count(*) from pg_locks where locktype = 'advisory')"
    )
    store = place.opened()
    for seq in range(1, 30):  # the driver would prepare a statement at its sixth use
        store.commit(_batch(seq))
    is_direct = place.url == running_servers("postgres").url
    assert [store._db.execute(state).fetchone() for _ in range(3)] == [([], is_direct, 0)] * 3


@pytest.mark.parametrize("place", ["postgres"], indirect=True)
def test_a_role_needs_its_schema_to_make_the_tables_and_only_the_tables_afterwards(place):
    admin, name = place.connect(), place.name
    admin.execute(f"create role {name} login; create role {name}w login; create schema {name} authorization {name}")
    place.opened(url=place.url.replace("dep2p@", f"{name}@")).close()
    admin.execute(f"grant usage on schema {name} to {name}w")
    admin.execute(f"grant select, insert, update, delete on all tables in schema {name} to {name}w")
    store = place.opened(url=place.url.replace("dep2p@", f"{name}w@"))
    store.commit(_batch(1))
    assert _seqs(store) == [1]


def _as_of_0_2(place):
    """Fill a store, and return the connection by which a node of dep2p 0.2 owns it in epoch 1."""
    store = place.opened()
    store.commit(_batch(1))
    store.close()
    db, name = place.connect(), place.name
    if place.is_redis:
        db.delete(f"{name}:lease", f"{name}:owner")
        client = f"{db.info('server')['run_id']}:{db.client_id()}"
        db.hset(f"{name}:owner", mapping={"client": client, "epoch": 1, "batch": 1})
    else:
        db.execute(f"alter table {name}.owner drop oldest_reader; update {name}.owner set version = 2")
        db.execute("select pg_advisory_lock(%s)", (zlib.crc32(f"dep2p queues {name}".encode()),))
    return db


def _stop(place, old):
    if place.is_redis:
        place.connect().client_kill_filter(_id=old.client_id())
    else:
        old.execute("select pg_advisory_unlock_all()")


@in_both
def test_an_earlier_release_and_this_one_never_both_own_a_store(place, caplog):
    old = _as_of_0_2(place)
    with pytest.raises(StoreLockedError, match="of an earlier dep2p"):
        place.opened()
    assert "converted" not in caplog.text
    _stop(place, old)
    assert _seqs(place.opened()) == [1]
    assert "converted the queues" in caplog.text
    db = place.connect()
    if place.is_redis:
        assert db.hget(f"{place.name}:owner_before", "epoch") == b"1"
        with pytest.raises(redis.ResponseError, match="WRONGTYPE"):
            db.hget(f"{place.name}:owner", "epoch")  # an earlier release does this before each write
    else:
        assert db.execute(f"select version, epoch from {place.name}.owner_before").fetchall() == [(2, 1)]
        assert db.execute(f"select 1 from {place.name}.owner where version = 2 or epoch = 1").fetchall() == []


@pytest.mark.parametrize("place", ["postgres"], indirect=True)
def test_an_upgraded_node_stands_by_until_the_earlier_release_has_stopped(place):
    old = _as_of_0_2(place)
    old.execute(f"update {place.name}.owner set holder = 'old', lease_s = 0")
    node = place.stack.enter_context(contextlib.closing(PostgresStores(place.url, "new", schema=place.name)))
    assert (node.look().peer, node.look().is_free) == ("old", False)
    _stop(place, old)
    store = place.stack.enter_context(contextlib.closing(node.store(node.look())))
    store.open()
    assert _seqs(store) == [1]


@in_both
def test_a_later_store_is_left_untouched_unless_it_names_this_release_as_a_reader(place):
    store = place.opened()
    store.commit(_batch(1))
    store.close()
    db, name = place.connect(), place.name

    def mark(reader):
        if place.is_redis:
            db.hset(f"{name}:lease", mapping={"format": 99, "oldest_reader": reader})
        else:
            db.execute(f"alter table {name}.messages add column if not exists later text default 'kept'")
            db.execute(f"update {name}.owner set version = 99, oldest_reader = %s", (reader,))

    def owner():
        return db.hgetall(f"{name}:lease") if place.is_redis else db.execute(f"table {name}.owner").fetchall()

    mark("99.0.0")
    before = owner()
    with pytest.raises(LaterReleaseError, match=r"Install dep2p 99\.0\.0 or later"):
        place.opened()
    assert owner() == before
    mark(__version__)
    store = place.opened()
    store.commit(_batch(2))
    assert [row.seq for row in store.get(1, [1, 2])] == [1, 2]
    assert (int(owner()[b"format"]) if place.is_redis else owner()[0][2]) == 99


@pytest.mark.parametrize("place", ["pgbouncer"], indirect=True)
def test_a_failover_group_takes_turns_behind_a_pooler(place):
    for seq, peer in enumerate("ab", 1):
        node = place.stack.enter_context(contextlib.closing(PostgresStores(place.url, peer, schema=place.name)))
        with contextlib.closing(node.store(node.look())) as store:
            store.open()
            store.commit(_batch(seq))
            assert (node.look().peer, _seqs(store)) == (peer, list(range(1, seq + 1)))
