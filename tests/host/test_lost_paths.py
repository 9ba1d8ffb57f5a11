"""A lost address that returns ends no work, and the error of a lost connection says what has happened."""

from types import SimpleNamespace

import pytest
import trio

from dep2p import StreamClosedError
from dep2p.host import own_network
from dep2p.host.connections.network_change import RETURN_WAIT_S
from dep2p.host.interface import PeerDisconnected
from dep2p.node.messaging.trace_events import trace_stream
from tests.host.long_jobs_setup import greet, quiet_jobs
from tests.host.wires import open_wires, paths

HOME, ELSEWHERE = "192.168.1.2", "10.0.0.7"
FOR_GOOD_S = 1_000


@pytest.fixture
def laptop(monkeypatch):
    """The address from which the machine sends; None while it has no route."""
    machine = SimpleNamespace(source=HOME)
    monkeypatch.setattr(own_network, "source_of", lambda _host: machine.source)
    return machine


def cut(wires, node, seconds):
    wires.deaf_until_s[node.peer_id] = trio.current_time() + seconds


async def pair(wires, path):
    if path == "direct":
        wires.open_direct_paths()
    ann, bob = await wires.homes()
    await greet(ann, bob)
    await trio.sleep(20)
    assert paths(ann, bob) == [path]
    return ann, bob


@pytest.mark.parametrize("path", ["direct", "relayed"])
@pytest.mark.parametrize("meanwhile", [None, HOME], ids=["address lost", "address kept"])
async def test_jobs_outlast_a_reconnection(autojump_clock, laptop, path, meanwhile):
    async with open_wires() as wires:
        ann, bob = await pair(wires, path)
        async with quiet_jobs(ann, bob):
            cut(wires, ann, 6.5)  # TCP retransmits only some time after the address is back
            laptop.source = meanwhile
            ann.host._on_network_change("gone")
            await trio.sleep(3)
            laptop.source = HOME
            ann.host._on_network_change("new")
            await trio.sleep(30)


async def test_an_idle_connection_outlasts_it_too(autojump_clock, laptop):
    async with open_wires() as wires:
        ann, _ = await pair(wires, "relayed")
        before = ann.host.connections()
        cut(wires, ann, 6.5)
        laptop.source = None
        ann.host._on_network_change("gone")
        await trio.sleep(1)
        laptop.source = HOME
        await trio.sleep(2)
        ann.host._on_network_change("new")
        await trio.sleep(10)
        assert not any(each.is_closed for each in before)


@pytest.mark.parametrize(
    ("first", "then", "slept_s", "within_s"),
    [
        (ELSEWHERE, ELSEWHERE, 0, 1.5),
        (None, ELSEWHERE, 0, 3.2),
        (HOME, HOME, 0, 1.5),  # a circuit without a call is no job
        (None, HOME, 60, 1.5),
        (None, HOME, 0, 1.5 + RETURN_WAIT_S),
    ],
    ids=["move", "move after a gap", "dead path", "sleep", "move that keeps its address"],
)
async def test_a_connection_that_cannot_return_ends_soon(autojump_clock, laptop, first, then, slept_s, within_s):
    async with open_wires() as wires:
        ann, _ = await pair(wires, "relayed")
        (carrier,) = ann.host.connections(wires.hub.peer_id)
        cut(wires, ann, FOR_GOOD_S)
        laptop.source, ann.host._network_watch.paused_s = first, slept_s
        ann.host._on_network_change("changed")
        end_s = trio.current_time() + within_s
        await trio.sleep(min(3, within_s))
        laptop.source = then
        await trio.sleep_until(end_s)
        assert carrier.is_closed


async def lose(wires, ann, laptop, how):
    if how == "relay stops":
        for each in wires.hub.host.connections():
            await each.close()
        return
    cut(wires, ann, FOR_GOOD_S)
    if how != "silence":
        laptop.source = None if how == "no network" else ELSEWHERE
        ann.host._on_network_change(how)


@pytest.mark.parametrize("kind", ["request", "stream"])
@pytest.mark.parametrize(
    ("path", "how", "said"),
    [
        ("relayed", "relay stops", "the relay has stopped, or has lost the peer"),
        ("relayed", "no network", f"this machine has lost its network (its address was {HOME})"),
        ("direct", "move", f"this machine's address has changed from {HOME} to {ELSEWHERE}"),
        ("direct", "silence", "the network in between is down, or the peer is off, asleep or frozen"),
    ],
)
async def test_the_error_says_what_has_happened(autojump_clock, laptop, kind, path, how, said):
    async with open_wires() as wires:
        ann, bob = await pair(wires, path)
        with pytest.RaisesGroup(StreamClosedError) as raised:
            async with quiet_jobs(ann, bob, kinds=[kind]):
                await lose(wires, ann, laptop, how)
                await trio.sleep(60)
        (error,) = raised.value.exceptions
        assert type(error) is StreamClosedError
        assert str(error).startswith(f"the connection to {bob.peer_id} was lost: ") and said in str(error)


async def test_events_and_traces_keep_the_short_reason(autojump_clock, laptop):
    async with open_wires() as wires:
        ann, bob = await pair(wires, "direct")
        events, traced = [], []
        ann.host.subscribe(events.append)
        with pytest.RaisesGroup(StreamClosedError) as raised:
            async with quiet_jobs(ann, bob, kinds=["stream"]):
                await lose(wires, ann, laptop, "silence")
                await trio.sleep(60)
        assert {each.reason for each in events if isinstance(each, PeerDisconnected)} == {"liveness"}
        error = raised.value.exceptions[0]
        ended = SimpleNamespace(error=error, bytes_in=0, bytes_out=0, _was_reset_here=False, _last_item=None)
        trace_stream(SimpleNamespace(put=traced.append, node="", t_us=int), bob.peer_id, "render", "open", ended, 1.0)
        assert traced[0].reason == "liveness"


def test_a_name_is_judged_by_the_route_to_the_internet(monkeypatch):
    monkeypatch.setattr(own_network, "source_of", {"192.0.2.1": HOME}.get)
    assert own_network.route_to("/dns4/hub.example.org/tcp/443/tls/ws").source == HOME


def test_the_source_is_asked_of_the_system_and_no_name_is_resolved():
    assert own_network.source_of("127.0.0.1") == "127.0.0.1" and own_network.source_of("localhost") is None
