"""Each server works, or is refused before the first write with the cause. A check that cannot run says so."""

import contextlib
import re

import psycopg
import pytest
import redis

from bench.harness.replicated import ServerPair, command
from dep2p.errors import StoreError
from dep2p.protocols.queues.records import MessageRow, StoreBatch
from dep2p.storage.postgres.primary import PostgresServers
from dep2p.storage.postgres.store import PostgresStore
from dep2p.storage.redis.store import RedisStore
from dep2p.storage.server_check import version_finding
from tests.examples.programs import wait_for
from tests.storage import servers

real = pytest.mark.real


def _states(findings):
    return {each.check: each.state for each in findings if each.state != "ok"}


def _works(store):
    """Returns the states that are not ok."""
    with contextlib.closing(store):
        store.open()
        store.commit(StoreBatch(appends=[MessageRow(1, 1, b"m", b"body")], groups=[1]))
        assert [row.body for row in store.get(1, [1])] == [b"body"]
        store.commit(StoreBatch(partitions_removed=[1]))
        assert store.inspect() == list(store.findings.latest)
        return _states(store.findings.latest)


@contextlib.contextmanager
def _running(server):
    server.start()
    try:
        yield server
    finally:
        server.remove()


@pytest.mark.parametrize(("version", "state"), [("6.0.16", "fail"), ("6.2.0", "ok"), ("10.1 (Debian 1.2)", "ok")])
def test_versions_are_compared_as_numbers(version, state):
    assert version_finding("Redis", version, "6.2").state == state


@real
@pytest.mark.parametrize("rights", ["+@all", "+@all -@dangerous"])
def test_a_redis_cluster_is_refused_also_without_info(rights):
    options = ["--cluster-enabled", "yes", "--cluster-port", str(servers.free_port())]
    with _running(servers.redis(*options, "--user", "default", "on", "nopass", "~*", *rights.split())) as server:
        for database in "01":
            with pytest.raises(StoreError, match="cluster mode"):
                RedisStore(server.url[:-1] + database).open()


@real
def test_eviction_and_persistence_are_named_without_config(caplog):
    options = ["--rename-command", "CONFIG", "", "--maxmemory", "64mb", "--maxmemory-policy", "allkeys-lru"]
    with _running(servers.redis(*options, "--appendonly", "no")) as server:
        with pytest.raises(StoreError, match=r"allkeys-lru.*noeviction.*appendonly no.*sync = \"interval\"$"):
            RedisStore(server.url).open()
        assert _works(RedisStore(server.url, is_synced=False)) == {"eviction": "warn", "persistence": "warn"}
    assert "maxmemory-policy allkeys-lru" in caplog.text
    assert "appendonly no" in caplog.text


@real
def test_the_remedy_for_a_redis_without_a_log_works_and_keeps_its_queues():
    with _running(servers.redis("--appendonly", "no", "--appendfsync", "everysec")) as server:
        with contextlib.closing(RedisStore(server.url, is_synced=False)) as store:
            store.open()
            store.commit(StoreBatch(definitions={"kept": b"1"}))
        with pytest.raises(StoreError, match="CONFIG SET") as raised:
            RedisStore(server.url).open()
        with redis.from_url(server.url) as admin:
            for name, value in re.findall(r"`(\S+) (\S+)`", str(raised.value)):
                admin.config_set(name, value)
            wait_for("the first log", lambda: not admin.info()["aof_rewrite_in_progress"])
        with contextlib.closing(RedisStore(server.url)) as store:
            store.open()
            assert store.load()["kept"] == b"1"


@real
@pytest.mark.parametrize("replicas", [0, 1])
def test_a_postgres_without_fsync_is_refused_with_remedies_that_work(replicas):
    with _running(servers.postgres()) as server, psycopg.connect(server.url, autocommit=True) as admin:

        def set_fsync(value):
            admin.execute(f"alter system set fsync = {value}")
            admin.execute("select pg_reload_conf()")
            wait_for("the setting", lambda: admin.execute("show fsync").fetchone() == (value,))

        set_fsync("off")
        with pytest.raises(StoreError, match=r'fsync off. Set `fsync = on`.*"interval"$'):
            PostgresStore(PostgresServers(server.url, replicas)).open()
        assert _works(PostgresStore(server.url, is_synced=False)) == {"persistence": "warn"}
        set_fsync("on")
        assert _works(PostgresStore(server.url)) == {}


@real
def test_a_redis_with_replicas_keeps_them_with_the_advised_sync():
    with contextlib.ExitStack() as stack:
        pair = ServerPair("redis")
        stack.callback(pair.remove)
        command(pair.primary, "CONFIG", "SET", "appendfsync", "everysec")
        with pytest.raises(StoreError, match=r'appendfsync everysec.*sync = "interval"$'):
            RedisStore(pair.url, replicas=1).open()
        assert _works(RedisStore(pair.url, is_synced=False, replicas=1)) == {}
        command(pair.primary, "CONFIG", "SET", "appendfsync", "always")
        assert _works(RedisStore(pair.url, replicas=1)) == {}


@real
def test_a_setting_that_changes_later_is_noticed_and_logged_once(caplog):
    with _running(servers.redis("--maxmemory", "64mb", "--maxmemory-policy", "volatile-lru")) as server:
        with contextlib.closing(RedisStore(server.url, lease_s=3_600)) as store, redis.from_url(server.url) as admin:
            store.open()
            assert _states(store.findings.latest) == {}
            admin.config_set("appendfsync", "everysec")
            store.tidy()
            store.tidy()
            assert _states(store.findings.latest) == {"persistence": "fail"}
            store.commit(StoreBatch(appends=[MessageRow(1, 1, b"m", b"it goes on")], groups=[1]))
    assert caplog.text.count("appendfsync everysec") == 1


@real
def test_a_redis_user_needs_no_admin_commands_and_a_missing_right_is_named(running_servers):
    url = running_servers("redis").url

    def store(rules):
        with redis.from_url(url) as admin:
            admin.execute_command("ACL", "SETUSER", "narrow", "reset", "on", ">pw", *rules.split())
        return RedisStore(url.replace("//", "//narrow:pw@"), prefix="acl:")

    assert _works(store("~acl:* +@all -@dangerous +info +config|get")) == {}
    assert _works(store("~acl:* +@all -@dangerous +info")) == {"persistence": "unknown"}
    assert _works(store("~acl:* +@all -@dangerous")) == dict.fromkeys(("version", "eviction", "persistence"), "unknown")
    for rules, cause in (("~acl:* +@all -xtrim", "may not run XTRIM"), ("~acl:* +@all -eval", "refuses a script")):
        with pytest.raises(StoreError, match=cause):
            store(rules).open()


@real
def test_the_error_for_a_postgres_role_gives_the_grant_that_it_lacks(running_servers):
    url = running_servers("postgres").url
    narrow = url.replace("dep2p@", "narrow@")
    with psycopg.connect(url, autocommit=True) as admin:
        admin.execute("create role narrow login")
        with pytest.raises(StoreError, match='CREATE SCHEMA "granted" AUTHORIZATION narrow'):
            PostgresStore(narrow, schema="granted").open()
        assert _works(PostgresStore(url, schema="granted")) == {}
        for cause in ("use the schema", "delete on cursors"):
            with pytest.raises(StoreError, match=cause) as raised:
                PostgresStore(narrow, schema="granted").open()
            admin.execute(str(raised.value).partition("Run there: ")[2])
    assert _works(PostgresStore(narrow, schema="granted")) == {}


@real
def test_a_read_only_postgres_and_a_pooler_in_statement_mode_are_refused(running_servers):
    server = running_servers("postgres")
    with pytest.raises(StoreError, match="read-only"):
        PostgresStore(server.url + "?options=-cdefault_transaction_read_only%3Don").open()
    with _running(servers.pgbouncer(server, "statement")) as pooler, pytest.raises(StoreError, match="pool_mode"):
        PostgresStore(pooler.url).open()
