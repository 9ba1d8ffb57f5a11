"""Real hosts on loopback: a tunnel does not replace the connection to a peer that is kept connected."""

from contextlib import suppress

import pytest
import trio

from dep2p.errors import PeerNotFoundError, StreamClosedError
from dep2p.host.addresses import parse_address
from dep2p.host.interface import is_tunnelled
from dep2p.identity import Identity
from dep2p.testing import FaultProxy

pytestmark = pytest.mark.real

TUNNEL = "/dep2p/tunnel/realm/1.0.0"


def is_direct(host, peer):
    return any(each.circuit is None for each in host.connections(peer.peer_id))


async def open_tunnel(middle, target, dialler):
    """The connection of the dialler inside a stream that the middle passes on, as a realm's members do."""

    async def copy(source, sink):
        with suppress(StreamClosedError):
            while data := await source.read():
                await sink.write(data)

    async def pass_on(stream):
        onward = await (await middle.dial(target.peer_id)).open_stream(TUNNEL)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(copy, stream, onward)
            await copy(onward, stream)

    middle.set_stream_handler(TUNNEL, pass_on)
    target.set_stream_handler(TUNNEL, target.accept_over)
    await target.ping((await target.dial(middle.peer_id, middle.listen_addrs())).peer)
    to_middle = await dialler.dial(middle.peer_id, middle.listen_addrs())
    return await dialler.dial_over(await to_middle.open_stream(TUNNEL), target.peer_id)


async def test_a_hub_is_dialed_again_when_its_tunnel_has_replaced_a_silent_connection(open_host, eventually):
    """A hub that is back from a power cut may open a tunnel to a member that has not noticed the cut yet."""
    identity = Identity.generate()
    async with (
        FaultProxy.open() as proxy,
        open_host() as middle,
        open_host(listen=[]) as hidden,
        open_host(identity) as before_the_cut,
        open_host(identity) as hub,
    ):
        port = await proxy.forward("127.0.0.1", parse_address(before_the_cut.listen_addrs()[0]).port)
        silent = await hidden.dial(hub.peer_id, [f"/ip4/127.0.0.1/tcp/{port}"])
        hidden.add_addrs(hub.peer_id, hub.listen_addrs(), ttl_s=600)
        hidden.keep_connected(hub.peer_id, "hubs")
        proxy.hold()
        await open_tunnel(middle, hidden, hub)
        await eventually(lambda: silent.is_closed and is_direct(hidden, hub) and is_direct(hub, hidden), 40.0)


@pytest.mark.parametrize("opener", ["hub", "member"])
async def test_the_dials_go_on_beside_a_tunnel(open_host, eventually, monkeypatch, opener):
    async def unreachable(_peer):
        raise PeerNotFoundError("no route")

    async with open_host() as middle, open_host(listen=[]) as hidden, open_host() as hub:
        await (open_tunnel(middle, hidden, hub) if opener == "hub" else open_tunnel(middle, hub, hidden))
        await eventually(lambda: hidden.connections(hub.peer_id))
        with monkeypatch.context() as outage:  # identify tells the hub's address through the tunnel
            outage.setattr(hidden._dialer, "dial_beside", unreachable)
            hidden.keep_connected(hub.peer_id, "hubs")
            await eventually(lambda: hidden.counters().get("reconnect_attempts", 0) >= 2, 20.0)
            assert all(map(is_tunnelled, hidden.connections(hub.peer_id)))

        hidden.add_addrs(hub.peer_id, hub.listen_addrs(), ttl_s=600)
        await eventually(lambda: is_direct(hidden, hub), 30.0)


async def test_a_relay_is_dialed_only_when_the_tunnel_has_ended(open_host, eventually):
    """Of a circuit and a tunnel, the two sides might keep the tunnel, and the dials would never end."""
    async with (
        open_host(relay="open") as middle,
        open_host(listen=[], relay="client") as kept,
        open_host(listen=[], relay="client") as host,
    ):
        tunnel = await open_tunnel(middle, kept, host)
        await eventually(kept.listen_addrs)
        host.add_addrs(kept.peer_id, kept.listen_addrs(), ttl_s=600)
        host.keep_connected(kept.peer_id, "seeds")
        await eventually(lambda: host.counters().get("reconnect_attempts", 0) >= 2, 20.0)
        assert host.connections(kept.peer_id) == [tunnel]

        await tunnel.close()
        await eventually(lambda: not all(map(is_tunnelled, host.connections(kept.peer_id))), 30.0)
