"""Peers: list, connect, disconnect, ping."""

from collections.abc import Sequence

from dep2p.control.calls import ConnectPeer, PingPeer
from dep2p.control.replies import ConnectedPeer, LimitedPeer, PeerDisconnection, PeerList, PingTimes
from dep2p.daemon.api.context import Control
from dep2p.daemon.api.fields import read_call, within, wrong_field
from dep2p.daemon.api.route_rights import OBSERVE, owner_only
from dep2p.daemon.api.route_types import returns, takes
from dep2p.daemon.api.routing import ApiRoute, path_text
from dep2p.daemon.asgi import ASGIApp, HttpRequest
from dep2p.daemon.problems import Problem, json_response
from dep2p.errors import RequestTimeoutError, StreamClosedError
from dep2p.host.interface import Connection
from dep2p.node.wiring.summaries import circuit_summary
from dep2p.types import PeerId


async def listing(control: Control, _request: HttpRequest) -> ASGIApp:
    """List the connected peers with their connections, known addresses, and the realms in which they are verified."""
    return json_response(PeerList(peers=tuple(control.node.peers())))


def limited_peers(connections: Sequence[Connection]) -> list[LimitedPeer]:
    """Return the peers that are reached over limited relays only, with the circuit of the connection in use."""
    found: dict[PeerId, Connection] = {}
    others: dict[PeerId, None] = {}
    for connection in connections:
        if not connection.is_limited:
            others[connection.peer] = None
        elif connection.peer not in found or not connection.is_superseded:
            found[connection.peer] = connection
    uses = {peer: connection.circuit for peer, connection in found.items() if peer not in others}
    return [LimitedPeer(peer=peer, circuit=circuit_summary(use)) for peer, use in uses.items() if use is not None]


async def connect(control: Control, request: HttpRequest) -> ASGIApp:
    """Dial an address or a known peer."""
    call = await read_call(request, control.bounds, ConnectPeer)
    usual_s, most_s = control.config.limits.dial_timeout_s, control.bounds.timeout_max_s
    timeout_s = within("timeout_s", call.timeout_s, default=usual_s, high=most_s)
    if (call.addr is None) == (call.peer is None):
        raise wrong_field("addr", "give either addr or peer")
    target = call.addr if call.addr is not None else await control.find_peer(call.peer or "")
    with control.lifecycle.work():
        try:
            return json_response(await control.node.connect(target, timeout_s=timeout_s))
        except ValueError as error:
            raise Problem("D4004", str(error)) from None


async def disconnect(control: Control, request: HttpRequest) -> ASGIApp:
    """Close every connection to a peer."""
    peer = await control.find_peer(path_text(request, "peer"))
    if not await control.node.disconnect(peer):
        raise Problem("D4005", f"there is no connection to {peer}")
    return json_response(PeerDisconnection(peer=peer))


async def ping(control: Control, request: HttpRequest) -> ASGIApp:
    """Measure round-trip times, one after the other; null for a ping that got no answer."""
    peer = await control.find_peer(path_text(request, "peer"))
    call = await read_call(request, control.bounds, PingPeer)
    if call.count > control.bounds.ping_count_max:
        raise wrong_field("count", f"is out of range: 1 to {control.bounds.ping_count_max}")
    timeout_s = within("timeout_s", call.timeout_s, default=5.0, high=60.0)
    rtts_ms: list[float | None] = []
    for _ in range(call.count):
        try:
            rtts_ms.append(round(await control.node.ping(peer, timeout_s=timeout_s) * 1000, 3))
        except RequestTimeoutError, StreamClosedError:
            rtts_ms.append(None)
    return json_response(PingTimes(peer=peer, rtts_ms=tuple(rtts_ms), lost=rtts_ms.count(None)))


ROUTES: list[ApiRoute] = [
    ApiRoute("GET", "/v1/peers", listing, OBSERVE, returns(PeerList)),
    ApiRoute("POST", "/v1/peers", connect, owner_only, takes(ConnectPeer, ConnectedPeer)),
    ApiRoute("DELETE", "/v1/peers/{peer}", disconnect, owner_only, returns(PeerDisconnection)),
    ApiRoute("POST", "/v1/peers/{peer}/ping", ping, owner_only, takes(PingPeer, PingTimes)),
]
