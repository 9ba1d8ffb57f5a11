"""The clients of the MQTT listener."""

from dep2p.control.mqtt import EndMqttSession, MqttClientList, MqttSessionEnded
from dep2p.daemon.api.context import Control
from dep2p.daemon.api.fields import read_call, wrong_field
from dep2p.daemon.api.route_rights import OBSERVE, owner_only
from dep2p.daemon.api.route_types import returns, takes
from dep2p.daemon.api.routing import ApiRoute
from dep2p.daemon.asgi import ASGIApp, HttpRequest
from dep2p.daemon.problems import Problem, json_response
lazy from dep2p.protocols.mqtt.bridge import BRIDGE_LOGIN


async def list_clients(control: Control, request: HttpRequest) -> ASGIApp:
    """List this daemon's MQTT sessions, and the other members that have a listener, with their backlogs."""
    if (server := control.mqtt) is None:
        return json_response(MqttClientList(listener=None, clients=(), sites=()))
    return json_response(
        MqttClientList(listener=server.status(), clients=tuple(server.clients()), sites=tuple(server.sites()))
    )


async def end_session(control: Control, request: HttpRequest) -> ASGIApp:
    """End an MQTT session and its connection, and record its waiting messages as lost."""
    call = await read_call(request, control.bounds, EndMqttSession)
    if control.mqtt is None or (site := control.mqtt.site) is None:
        raise Problem("D5150", "this daemon serves no MQTT clients now")
    by_login = {each.record.token: each for each in site.broker.sessions.values() if each.client_id == call.client_id}
    if not by_login:
        raise Problem("D5150", f"no session has the client id {call.client_id[:256]!r}")
    logins = ", ".join(map(repr, by_login))
    if call.login is None and len(by_login) > 1:
        raise wrong_field("login", f"is needed, because these logins have a session with that client id: {logins}")
    login = next(iter(by_login)) if call.login is None else call.login
    if login not in by_login:
        raise Problem("D5150", f"only these logins have a session with that client id: {logins}")
    if login.startswith(BRIDGE_LOGIN):
        raise wrong_field("client_id", "is this daemon's bridge: remove it from mqtt.bridge or mqtt.bridges")
    lost = await site.end_session(by_login[login])
    return json_response(MqttSessionEnded(client_id=call.client_id, login=login, lost=lost))


ROUTES: list[ApiRoute] = [
    ApiRoute("GET", "/v1/mqtt/clients", list_clients, OBSERVE, returns(MqttClientList)),
    ApiRoute("POST", "/v1/mqtt/end-session", end_session, owner_only, takes(EndMqttSession, MqttSessionEnded)),
]
