"""A store's address: what is malformed is refused before a driver can quote it, with its password, in an error."""

from contextlib import nullcontext

import pytest

from dep2p import Node, QueueSettings
from dep2p.cli import tree
from dep2p.storage.address_checks import refuse_ignored_part
from dep2p.storage.factory import open_shared, open_url
from dep2p.storage.recorded_stores import RecordedStores

_RAW = ["hush#x", "hu/sh", "hush?x", "hu@sh", "hu:sh", "hu%sh", "hu sh", "hu[sh", "hu]sh", "hush%", "hush%2"]


@pytest.mark.parametrize("scheme", ["redis", "rediss", "postgresql", "postgres"])
@pytest.mark.parametrize("password", _RAW)
def test_a_raw_character_in_a_password_is_refused_and_not_shown(scheme: str, password: str) -> None:
    with pytest.raises(ValueError, match=r"malformed.*%40") as raised:
        open_url(f"{scheme}://me:{password}@127.0.0.1:1/0", "always")
    assert "hu" not in str(raised.value)
    assert raised.value.__cause__ is None


@pytest.mark.parametrize("where", ["127.0.0.1:port/0", "127.0.0.1:99999/0", "127.0.0.1:0/0", "a:1,b:port/0"])
@pytest.mark.parametrize("scheme", ["redis", "postgresql"])
def test_a_wrong_port_is_refused_and_the_password_not_shown(scheme: str, where: str) -> None:
    with pytest.raises(ValueError, match="malformed") as raised:
        open_url(f"{scheme}://me:hush@{where}", "always")
    assert "hush" not in str(raised.value)


@pytest.mark.parametrize(
    ("driver", "url"),
    [
        ("psycopg", "postgresql://me:p%40ss%2Fw%3A@127.0.0.1:5432/x"),
        ("psycopg", "postgresql:///x?host=/run/postgresql"),
        ("redis", "redis://:p%23ss@[::1]:6379/0"),
        ("redis", "redis://127.0.0.1/0"),
        ("redis", "redis://:p,w@a:1,[::1]:2/0"),
        ("psycopg", "postgresql://me@a:1,b:2/x?target_session_attrs=read-write"),
    ],
)
def test_a_right_address_is_taken(driver: str, url: str) -> None:
    pytest.importorskip(driver)
    open_url(url, "always")


@pytest.fixture
def run(tmp_path, monkeypatch, capsys):
    """Runs a command beside a store, and returns its exit status and its messages."""
    monkeypatch.chdir(tmp_path)

    def run(store, *words):
        monkeypatch.setenv("DEP2P_QUEUES_STORE", store)
        return tree.run(["--data-dir", str(tmp_path / "data"), *words]), capsys.readouterr().err

    return run


@pytest.mark.parametrize("store", ["${DATABASE_URL}", "$(DATABASE_URL)", "$DATABASE_URL", "%DB%", "{{ db }}"])
def test_an_unexpanded_variable_is_refused_unless_that_file_exists(store, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ValueError, match="not expanded"):
        QueueSettings(store=store).make_store(tmp_path)
    QueueSettings(store=f"./{store}").make_store(tmp_path)
    (tmp_path / store).touch()
    QueueSettings(store=store).make_store(tmp_path)


def test_only_the_start_of_a_daemon_refuses_an_unexpanded_variable(run):
    status, said = run("${DATABASE_URL}", "config", "check")
    assert status == 2 and "DEP2P_QUEUES_STORE: [queues] store begins with a variable" in said
    for words in (["check", "--file-only"], ["show"]):  # they read the settings, as a health check does
        assert run("${DATABASE_URL}", "config", *words)[0] == 0


@pytest.mark.parametrize(
    ("url", "is_ignored"),
    [
        ("postgresql://db/shop?options=-csearch_path%3Dstaging", True),
        ("postgresql+psycopg://db/shop?sslmode=require&options=-c%20search_path%3Dstaging,public", True),
        ("redis://db/staging", True),
        ("postgresql://db/shop?options=-csearch_path%3Ddep2p", False),
        ("postgresql://db/search_path=x?options=-cwork_mem%3D8MB", False),
        *((url, False) for url in ("redis://db", "redis://db/", "redis://db/3/", "redis://db/staging?db=3", "a.db")),
    ],
)
def test_an_address_that_names_a_store_within_a_database_is_refused(url, is_ignored):
    with pytest.raises(ValueError, match="One database holds one store") if is_ignored else nullcontext():
        refuse_ignored_part(url)


def test_config_check_refuses_it_too(run):
    status, said = run("redis://127.0.0.1:1/staging", "config", "check")
    assert status == 2 and "database 0" in " ".join(said.split())


@pytest.mark.real
async def test_a_node_refuses_it_and_finds_its_queues_without_that_part(running_servers):
    def node_on(store, **settings):
        return Node.open(queues=QueueSettings(store=store, **settings), listen=[], port_mapping="off")

    url = running_servers("postgres").url
    async with node_on(url) as node:
        await node.queues.create("of-production")
    for standby in (False, True):
        with pytest.raises(ValueError, match="Remove it to keep the queues"):
            async with node_on(f"{url}?options=-csearch_path%3Dstaging", standby=standby):
                pass
    async with node_on(url.replace(":", "+psycopg2:", 1)) as node:
        await node.queues.delete("of-production")


@pytest.mark.parametrize(
    ("parameters", "named"),
    [("pool_size=5", "'pool_size'"), ("ssl_cert_reqs=none", "rediss://"), ("password=hu&sh=1", "has a parameter,")],
)
def test_an_unknown_parameter_for_redis_is_named_unless_it_may_be_part_of_a_password(parameters, named, run):
    status, said = run(f"redis://127.0.0.1:1/0?socket_timeout=3&{parameters}", "config", "check")
    assert status == 2 and named in " ".join(said.split())


def test_the_name_of_a_driver_in_an_address_means_nothing(run, tmp_path, monkeypatch):
    url = "postgresql+psycopg2://127.0.0.1:1/shop"
    assert open_url(url, "always").location == open_shared(url, "always", "a").location == url.replace("+psycopg2", "")
    assert open_url("mysql+pymysql://127.0.0.1:1/shop", "always").location == "mysql://127.0.0.1:1/shop"
    assert RecordedStores(tmp_path, url).opened()["queues_server"] == "postgresql://127.0.0.1:1/shop"
    monkeypatch.setenv("DEP2P_QUEUES_STANDBY", "true")
    assert run(url, "config", "check")[0] == 0
