"""What only the store in MySQL has. The contract, the lease and lost answers are tested with the other stores."""

import contextlib
import itertools

import pytest

from dep2p import __version__
from dep2p.base.files.formats import LaterReleaseError
from dep2p.errors import StoreError, StoreLockedError
from dep2p.protocols.queues.records import MessageRow, StoreBatch
from dep2p.storage.factory import open_url
from dep2p.storage.mysql.connection import MysqlAddress, MysqlConnection
from dep2p.storage.mysql.schema import body_bytes_max
from dep2p.storage.mysql.store import MysqlStore

real = pytest.mark.real
_numbers = itertools.count()


class Database:
    """A database of one test, and an administrator's connection."""

    def __init__(self, url, stack):
        self.name, self._stack = f"db{next(_numbers)}", stack
        self.admin = stack.enter_context(contextlib.closing(MysqlConnection(MysqlAddress(url), 3_600)))
        self.admin.change(f"create database {self.name}")
        self.admin.change(f"use {self.name}")
        self.url = url.rpartition("/")[0] + f"/{self.name}"

    def opened(self, user="dep2p", lease_s=3_600, parameters="", **options):
        store = MysqlStore(self.url.replace("dep2p@", f"{user}@") + parameters, lease_s=lease_s, **options)
        self._stack.callback(store.close)
        store.open()
        return store

    @contextlib.contextmanager
    def setting(self, name, value):
        self.admin.change(f"set global {name} = {value}")
        try:
            yield
        finally:
            self.admin.change(f"set global {name} = default")


@pytest.fixture
def database(running_servers):
    with contextlib.ExitStack() as stack:
        yield Database(running_servers("mariadb").url, stack)


def _batch(seq, body=b"body"):
    return StoreBatch(appends=[MessageRow(1, seq, b"m", body)], groups=[1])


@pytest.mark.parametrize(
    ("rest", "cause"),
    [
        ("a", "no database"),
        ("a,b/x", "one host"),
        ("a/x?sslmode=on", "only the param"),
        ("a/x?ssl=no", "ssl=true"),
        ("a/x?ssl_mode=VERIFY_CA", "needs ssl_ca"),
        ("a/x?ssl_ca=ca.pem&ssl_mode=REQUIRED", "VERIFY_CA or"),
    ],
)
def test_a_wrong_address_is_refused_without_its_password(rest, cause):
    with pytest.raises(ValueError, match=cause) as raised:
        open_url(f"mysql://me:hush@{rest}", "always")
    assert "hush" not in str(raised.value)


@real
def test_an_address_that_asks_for_tls_does_not_connect_without_it(database):
    with pytest.raises(StoreError, match=r"SSL|certificate"):
        database.opened(parameters="?ssl=true")


@real
def test_a_user_needs_create_for_the_first_start_only_and_a_missing_right_is_named(database):
    user, admin = database.name, database.admin
    admin.change(f"create user {user} identified by 'pä@ss'")
    admin.change(f"grant select, insert, update on {user}.* to {user}")
    login = f"{user}:p%C3%A4%40ss"
    with pytest.raises(StoreError, match=r"lacks a privilege \(CREATE"):
        database.opened(login)
    database.opened().close()
    with pytest.raises(StoreError, match=r"lacks a privilege \(DELETE"):
        database.opened(login)
    admin.change(f"grant delete on {user}.* to {user}")
    store = database.opened(login)
    store.commit(_batch(1))
    assert {each.state for each in store.findings.latest} == {"ok"}


@real
def test_a_read_only_server_is_refused_and_so_is_one_that_does_not_flush(database):
    with database.setting("read_only", 1), pytest.raises(StoreError, match="read-only"):
        database.opened()
    with database.setting("innodb_flush_log_at_trx_commit", 2):
        with pytest.raises(StoreError, match=r'commit 2. Set `innodb_flush_log_at_trx_commit = 1`.*"interval"$'):
            database.opened()
        database.opened(is_synced=False).close()
    with database.setting("innodb_flush_log_at_trx_commit", 3):
        database.opened()


@real
def test_a_body_above_the_packet_size_is_refused_and_the_largest_one_is_kept(database):
    with database.setting("max_allowed_packet", 1 << 20):
        store = database.opened()
    largest = b"\0" * body_bytes_max(store._db)
    with pytest.raises(StoreError, match="raise max_allowed_packet") as raised:
        store.commit(_batch(1, largest + b"x"))
    assert raised.value.is_about_batch
    store.commit(_batch(1, largest))
    assert store.get(1, [1])[0].body == largest


@real
def test_keys_that_differ_in_case_or_spaces_are_different(database):
    store, definitions = database.opened(), {"a": b"1", "A": b"2", "a ": b"3", "ä'\\%s": b"\xff'\\"}
    store.commit(StoreBatch(definitions=dict(definitions)))
    assert store.load() == definitions


@real
def test_a_transaction_of_a_lost_connection_does_not_lock_its_own_node_out(database):
    store = database.opened(lease_s=1)
    lost, store._db = store._db, None
    with contextlib.closing(lost):
        lost.change("begin")
        store._row.begin_batch(lost, 99, after=0)
        store.commit(_batch(1))
    assert len(store.get(1, [1])) == 1
    with pytest.raises(StoreLockedError):
        database.opened()


@real
def test_a_later_store_is_left_untouched_unless_it_names_this_release_as_a_reader(database):
    database.opened().close()
    admin = database.admin
    admin.change("alter table dep2p_messages add column later int default 7")
    admin.change("update dep2p_owner set version = 99, oldest_reader = '99.0.0'")
    before = admin.rows("select * from dep2p_owner")
    with pytest.raises(LaterReleaseError, match=r"Install dep2p 99\.0\.0 or later"):
        database.opened()
    assert admin.rows("select * from dep2p_owner") == before
    admin.change("update dep2p_owner set oldest_reader = %s", (__version__,))
    database.opened().commit(_batch(1))
    assert admin.rows("select version, later from dep2p_owner, dep2p_messages") == [(99, 7)]
