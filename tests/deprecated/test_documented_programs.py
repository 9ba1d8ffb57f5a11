"""The Python programs of the documents of release 0.1.0 run unchanged.

Most are fragments: they get the names that their page takes for granted. Their nodes are in a network in memory.
"""

import ast
import contextlib
import inspect
import re
import sqlite3
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio
import trio.testing

import dep2p.testing
from dep2p import Identity, Node, Realm, Verdict
from dep2p.testing import FaultProxy, MemoryNetwork

pytestmark = pytest.mark.filterwarnings("ignore:.* is deprecated. use :DeprecationWarning")

_PARTS = re.split(r"^==== (.*)\n", Path(__file__).with_name("documented-0.1.0.txt").read_text(), flags=re.MULTILINE)
PROGRAMS = dict(zip(_PARTS[1::2], _PARTS[2::2], strict=True))

FRAGMENTS = {
    "consumers 1": (True, [b"order"]),
    "consumers 2": (False, []),
    "consumers 3": (False, []),
    "consumers 4": (False, []),
    "consumers 5": (True, []),
    "delivery 1": (True, [b"..."]),
    "pubsub 2": (False, []),
    "pubsub 3": (False, []),
    "queues 1": (True, [b"job"]),
    "sessions 1": (False, []),
    "sessions 2": (False, [b"price"]),
    "sessions 3": (False, []),
    "sessions 4": (False, []),
}
"""Whether each one runs without an end, and the bodies that it hands to the app."""


async def run_fragment(name, names):
    running = eval(compile(PROGRAMS[name], name, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), names)
    if inspect.iscoroutine(running):
        await running


def run_program(name):
    exec(compile(PROGRAMS[name], name, "exec"), {"__name__": "__main__"})


@pytest.fixture
def hosts(monkeypatch, tmp_path):
    """Every node is opened in one network in memory; these are their hosts."""
    network, real_open, made = MemoryNetwork(), Node.open, []

    def open_in_memory(realm, *, bootstrap=(), **options):
        identity, real = Identity.generate(), [each for each in bootstrap if "…" not in each]
        made.append(network.host(identity))
        return real_open(realm, host=made[-1], identity=identity, bootstrap=real, **options)

    monkeypatch.setattr(Node, "open", open_in_memory)
    monkeypatch.chdir(tmp_path)
    return made


class AppDatabase(sqlite3.Connection):
    """The page abbreviates the app's own statement."""

    def execute(self, statement, *values):
        return super().execute("select 1" if "…" in statement else statement, *values)


@contextlib.asynccontextmanager
async def surroundings(name, seen):
    realm = Realm.generate("team")

    async def note(body):
        seen.append(body)

    async def pong(_request):
        return b"ok"

    async def feed(session):
        await session.push(b"price")
        if name != "sessions 2":
            await trio.sleep_forever()

    def open_joined(realm, **_options):
        return Node.open(realm, bootstrap=other.listen_addrs())

    async with Node.open(realm) as other, open_joined(realm) as node:
        await node.connect(other.listen_addrs()[0])

        @other.on_notify("orders")
        async def take(notification):
            seen.append(notification.body)

        other.sessions.serve("prices", feed, on_request=pong)
        await (await other.queues.of("team").create("jobs")).publish(b"job")
        orders = await node.queues.of("team").create("orders")
        await orders.publish(b"order")
        saved = await (await node.sessions.start(other.peer_id, "prices")).detach()
        session = await node.sessions.start(other.peer_id, "prices")
        async with (await other.join("chat")).subscribe() as messages, trio.open_nursery() as nursery:

            async def read():
                async for _ in messages:
                    pass

            nursery.start_soon(read)
            topic = await node.join("chat")
            await trio.sleep(2)
            names = {"node": node, "orders": orders, "topic": topic, "session": session, "saved": saved, "realm": realm}
            names |= {"peer": other.peer_id, "server": other.peer_id, "charge": note, "work": note}
            names |= {"handle": seen.append if name.startswith("sessions") else pong}
            names |= {"Node": SimpleNamespace(open=open_joined), "trio": trio, "Verdict": Verdict}
            yield names | {"sqlite3": SimpleNamespace(connect=lambda path: sqlite3.connect(path, factory=AppDatabase))}
            nursery.cancel_scope.cancel()


@pytest.mark.parametrize("name", FRAGMENTS)
async def test_a_fragment_runs(name, hosts, autojump_clock):
    seen = []
    async with surroundings(name, seen) as names:
        with trio.move_on_after(25) as scope:
            await run_fragment(name, names)
        if "db" in names:
            names["db"].close()
    assert (scope.cancelled_caught, seen) == FRAGMENTS[name]


def test_the_readme_asks_and_streams(hosts, capsys):
    run_program("README 1")
    assert capsys.readouterr().out == "b'hello bob'\nb'abab'\n"


@pytest.mark.real
def test_the_readme_prints_the_peer_id_of_a_daemon(data_dir, monkeypatch, capsys):
    monkeypatch.setenv("DEP2P_DATA_DIR", str(data_dir))
    run_program("README 2")
    assert capsys.readouterr().out.startswith("12D3KooW")


def test_the_chat_prints_a_message(hosts, monkeypatch, capsys):
    realm, real_run = Realm.generate("team"), trio.run
    Path("team.realm").write_bytes(realm.to_file_bytes())
    Path("team.realm").chmod(0o600)

    async def beside_a_peer(main):
        async with Node.open(realm) as other, trio.open_nursery() as nursery:
            nursery.start_soon(main)
            await trio.sleep(1)
            await other.connect(hosts[1].listen_addrs()[0])
            await other.publish("chat", b"hi", on_no_peers="queue")
            await trio.sleep(5)
            nursery.cancel_scope.cancel()

    clock = trio.testing.MockClock(autojump_threshold=0)
    monkeypatch.setattr(trio, "run", lambda main: real_run(beside_a_peer, main, clock=clock))
    run_program("pubsub 1")
    assert "b'hi'" in capsys.readouterr().out


@pytest.mark.real
async def test_the_proxy_forwards():
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    async with listener:
        names = {"FaultProxy": FaultProxy, "real_port": listener.socket.getsockname()[1]}
        await run_fragment("sessions 5", names)
    assert names["port"] not in (0, names["real_port"])


def test_the_simulation_reports(monkeypatch, capsys):
    """With fewer nodes and messages than the page asks for, to save time."""
    simulate = dep2p.testing.simulate
    monkeypatch.setattr(dep2p.testing, "simulate", lambda given: simulate(replace(given, nodes=20, messages=5)))
    run_program("simulate 1")
    assert 0 < float(capsys.readouterr().out.split()[0]) <= 1


def test_no_program_is_left_out():
    assert PROGRAMS.keys() - FRAGMENTS.keys() == {"README 1", "README 2", "pubsub 1", "sessions 5", "simulate 1"}
