"""The check of the network."""

from dep2p.control.calls import CheckNetwork
from dep2p.control.defaults import NETCHECK_TIMEOUT_S
from dep2p.daemon.api.context import Control
from dep2p.daemon.api.fields import read_call, within
from dep2p.daemon.api.route_rights import owner_only
from dep2p.daemon.api.route_types import takes
from dep2p.daemon.api.routing import ApiRoute
from dep2p.daemon.asgi import ASGIApp, HttpRequest
from dep2p.daemon.problems import json_response
from dep2p.protocols.netcheck.report import NetworkReport

_STEP_MAX_S = 60.0


async def netcheck(control: Control, request: HttpRequest) -> ASGIApp:
    """Check the network together with the members of one realm, or of all."""
    call = await read_call(request, control.bounds, CheckNetwork)
    timeout_s = within("timeout_s", call.timeout_s, default=NETCHECK_TIMEOUT_S, high=_STEP_MAX_S)
    return json_response(await control.node.netcheck(realm=call.realm, timeout_s=timeout_s))


ROUTES: list[ApiRoute] = [ApiRoute("POST", "/v1/netcheck", netcheck, owner_only, takes(CheckNetwork, NetworkReport))]
