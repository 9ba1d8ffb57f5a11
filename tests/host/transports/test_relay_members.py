"""A relay carries its members without the default limits, and makes a sender wait for a receiver that stalls."""

from contextlib import suppress

import pytest
import trio
from libp2p.relay.circuit_v2.pb import circuit_pb2
from libp2p.relay.circuit_v2.pb.circuit_pb2 import HopMessage

from dep2p import Identity, Limits, Realm, StreamClosedError
from dep2p.base.encoding.length_prefixed import read_length_prefixed
from dep2p.host.resources.capacity import circuit_bounds
from dep2p.host.resources.host_scopes import CIRCUIT_BYTES_MAX, CIRCUITS_BYTES_MAX, MEMBER_CIRCUIT_BYTES_MAX, Ledger
from dep2p.host.transports.relay.messages import HOP, STOP, read_hop_status, send_message
from dep2p.host.transports.relay.server import CIRCUIT_FIRST_S, CIRCUIT_IDLE_S
from dep2p.protocols.relay.bounds import CircuitBounds
from dep2p.types import peer_id_bytes
from tests.host.transports.relay_limits_setup import Relayed, is_alive
from tests.host.wires import open_wires

DEFAULT = Limits()
SMALL = CircuitBounds(carried_bytes_max=10_000, lasts_s=600.0, limits_member_bytes=False, limits_member_time=False)


@pytest.mark.parametrize(
    ("limits", "of_members"),
    [
        (DEFAULT, (0, 0.0)),
        (Limits(relay_circuit_bytes_max=2**28 - 1), (2**28 - 1, 0.0)),
        (Limits(relay_circuit_age_max_s=3_599), (0, 3_599)),
        (Limits(relay_circuit_bytes_max=2**30, relay_circuit_age_max_s=0), (2**30, 0)),
    ],
)
def test_each_limit_applies_to_members_only_if_the_operator_has_changed_it(limits, of_members):
    bounds = circuit_bounds(limits)
    assert bounds.limit(of_members=True) == of_members
    assert bounds.limit(of_members=False) == (limits.relay_circuit_bytes_max, limits.relay_circuit_age_max_s)


async def circuit_of(relayed, *, members):
    """Open a circuit; return its two ends by name, and its stream."""
    ends = {"source": relayed.network.host(), "target": relayed.target}
    for name in members:
        await relayed.become_member(ends[name])
    await relayed.reserve(relayed.target)
    _, stream = await relayed.connect(ends["source"])
    assert await is_alive(stream)
    return ends, stream


async def use(stream, limit):
    """Use twice the limit of bytes or of time; return whether the circuit has lasted."""
    with suppress(StreamClosedError):
        for _ in range(20):
            await stream.write(bytes(1_000 if limit == "bytes" else 1))
            await trio.sleep(0.1 if limit == "bytes" else 60)
            await stream.read()
        return True
    return False


@pytest.mark.parametrize("limit", ["bytes", "time"])
@pytest.mark.parametrize("members", [("source", "target"), ("source",), ("target",), ()], ids=str)
async def test_only_a_circuit_between_two_members_outlasts_the_limits(autojump_clock, members, limit):
    relayed = Relayed(circuits=SMALL)
    _, stream = await circuit_of(relayed, members=members)
    assert await use(stream, limit) == (len(members) == 2)
    assert relayed.counters[f"relay_circuit_ended_{limit}"] == (len(members) < 2)


@pytest.mark.parametrize("limit", ["bytes", "time"])
@pytest.mark.parametrize("leaver", ["source", "target"])
async def test_a_member_that_leaves_gets_the_limits_back(autojump_clock, leaver, limit):
    relayed = Relayed(circuits=SMALL)
    ends, stream = await circuit_of(relayed, members=("source", "target"))
    assert await use(stream, limit)
    for connection in relayed.middle.connections(ends[leaver].peer_id):
        relayed.middle.unprotect(connection, "realm")
    began_s = trio.current_time()
    assert not await use(stream, limit)
    assert trio.current_time() - began_s <= CIRCUIT_IDLE_S + 60
    assert relayed.counters[f"relay_circuit_ended_{limit}"] == 1


async def test_a_stranger_that_becomes_a_member_gets_a_members_circuit(autojump_clock):
    relayed = Relayed(circuits=SMALL)
    ends, stream = await circuit_of(relayed, members=("target",))
    await relayed.become_member(ends["source"])
    assert await use(stream, "time") and await use(stream, "bytes")
    assert relayed.server.values()["relay_circuits_held_members"] == 1


async def test_a_member_has_to_begin_its_handshake_like_a_stranger(autojump_clock):
    relayed = Relayed(circuits=SMALL)
    source = relayed.network.host()
    for member in (source, relayed.target):
        await relayed.become_member(member)
    await relayed.reserve(relayed.target)
    await relayed.connect(source)
    await trio.sleep(CIRCUIT_FIRST_S + 1)
    assert relayed.counters["relay_circuit_ended_silent"] == 1


def relayed_addr(node):
    return next(each for each in node.listen_addrs() if "/p2p-circuit" in each)


@pytest.mark.parametrize("who", ["member", "stranger", "former member"])
async def test_a_peer_that_dials_as_soon_as_it_reaches_the_relay_hears_its_own_limits(autojump_clock, who):
    async with open_wires() as wires:
        _, bob = await wires.homes()
        if who == "former member":
            dialler = await wires.start()
            await trio.sleep(5)
            await dialler.disconnect(bob.peer_id)
            dialler.host.keep_connected(wires.hub.peer_id, "test")
            await dialler.leave_realm(None)
        else:
            dialler = await wires.start(None if who == "member" else Realm.generate("other"), bootstrap=[])
        circuit = (await dialler.host.dial(bob.peer_id, [relayed_addr(bob)])).circuit
        assert (circuit.data_left_bytes is None, circuit.time_left_s is None) == (who == "member",) * 2


async def test_a_newcomer_keeps_the_circuit_over_which_it_has_joined(autojump_clock):
    async with open_wires() as wires:
        hub = await wires.start()
        # If both dial at once, the connection that the smaller id has dialed stays.
        of_bob, of_ann = sorted((Identity.generate() for _ in range(2)), key=lambda each: each.peer_id)
        ann = await wires.start(Realm.from_invite(await hub.governance().invite()).realm, identity=of_ann)
        await trio.sleep(10)
        invited = Realm.from_invite(await hub.governance().invite()).realm
        bob = await wires.start(invited, identity=of_bob, bootstrap=[])
        connection = await bob.host.dial(ann.peer_id, [relayed_addr(ann)])
        for node, other in ((ann, bob), (bob, ann)):
            node.host.keep_connected(other.peer_id, "test")
        await trio.sleep(DEFAULT.relay_circuit_age_max_s + 200)
        assert not connection.is_closed


@pytest.mark.real
@pytest.mark.timeout(300)
@pytest.mark.long_except("True-tcp", "False-tcp", "True-quic")
@pytest.mark.parametrize("listen", ["/ip4/127.0.0.1/tcp/0", "/ip4/127.0.0.1/udp/0/quic-v1"], ids=["tcp", "quic"])
@pytest.mark.parametrize("is_member", [True, False])
async def test_a_stall_of_the_receiver_ends_no_circuit(open_host, eventually, listen, is_member):
    """The receiver stops reading, and reads on only when the sender has used up every window."""
    size_bytes, stalled, resume, got = 11_000_000, trio.Event(), trio.Event(), 0

    async def receive(stream):
        nonlocal got
        await read_length_prefixed(stream, 4_096)
        await send_message(stream, circuit_pb2.StopMessage(type=circuit_pb2.StopMessage.STATUS, status=circuit_pb2.OK))
        while data := await stream.read():
            got += len(data)
            if got > 1_000_000:
                stalled.set()
                await resume.wait()

    async with (
        open_host(relay="open", listen=[listen], timeout_s=240) as middle,
        open_host(relay="client", listen=[], trusts=True, timeout_s=240) as target,
        open_host(listen=[], trusts=True, timeout_s=240) as source,
    ):
        await target.dial(middle.peer_id, middle.listen_addrs())
        await eventually(target.listen_addrs)
        target.set_stream_handler(STOP, receive)
        stream = await (await source.dial(middle.peer_id, middle.listen_addrs())).open_stream(HOP)
        if is_member:
            middle.protect(middle.connections(source.peer_id)[0], "test")
        ask = HopMessage(type=HopMessage.CONNECT)
        ask.peer.id = peer_id_bytes(target.peer_id)
        await send_message(stream, ask)
        assert (await read_hop_status(stream)).status == circuit_pb2.OK
        middle.protect(middle.connections(source.peer_id)[0], "test")  # only then do windows grow
        stream.write_nowait(bytes(size_bytes))
        await stalled.wait()
        sent_bytes = -1
        while sent_bytes != (sent_bytes := stream.sent_bytes + stream.granted_bytes):
            for _ in range(20):
                await source.ping(middle.peer_id, timeout_s=120)  # it waits behind the circuit's data
        resume.set()
        await eventually(lambda: got == size_bytes or not middle.counters()["relay_circuits_held"], 200)
        assert got == size_bytes


def test_a_stranger_holds_no_more_than_a_mebibyte_and_all_circuits_share_one_bound():
    ledger = Ledger(DEFAULT)
    assert CIRCUIT_BYTES_MAX == 2**20 and not ledger.open_circuit(lambda _reason: None).reserve(CIRCUIT_BYTES_MAX)
    for _ in range(100):
        ledger.open_circuit(lambda _reason: None, is_proven=True).reserve(MEMBER_CIRCUIT_BYTES_MAX - 10_000)
        assert ledger.values()["memory_bytes_circuits"] <= CIRCUITS_BYTES_MAX == 64 * 2**20
