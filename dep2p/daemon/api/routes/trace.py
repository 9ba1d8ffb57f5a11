"""The trace of the node and those of its members: start, stop, state, and reading for a collector."""

import dataclasses
from pathlib import Path

import msgspec

from dep2p.control.calls import EmptyCall, StartTrace
from dep2p.control.encoding import fields_of
from dep2p.control.replies import TraceSettingsSummary, TraceState, parse_reply
from dep2p.control.traces import MemberTraces, ReadMemberTrace, StartMemberTraces, StopMemberTraces, TracePeers
from dep2p.daemon.api.context import Control
from dep2p.daemon.api.fields import query_fields, read_call
from dep2p.daemon.api.route_rights import OBSERVE, may_trace, owner_only
from dep2p.daemon.api.route_types import REALM_QUERY, returns, takes
from dep2p.daemon.api.routing import ApiRoute
from dep2p.daemon.asgi import ASGIApp, HttpRequest
from dep2p.daemon.problems import Problem, json_response
from dep2p.daemon.trace_settings import trace_settings
from dep2p.node.tracing.settings import TraceSettings
from dep2p.node.wiring.tracer import TraceStatus
from dep2p.protocols.traces.collection import RemoteTraceSettings, TraceAsk, TraceChunk
from dep2p.types import PeerId

_STOPPED_BY_CALL = "stopped by the control API"


def _state(status: TraceStatus) -> TraceState:
    found = dataclasses.asdict(status)
    return parse_reply(found | {"directory": status.directory or None, "growing": status.growing or None}, TraceState)


async def look(control: Control, _request: HttpRequest) -> ASGIApp:
    """Return the state of the trace."""
    return json_response(_state(control.node.tracer.status()))


async def start(control: Control, request: HttpRequest) -> ASGIApp:
    """Start a trace; omitted settings default to those in [trace]."""
    call = await read_call(request, control.bounds, StartTrace)
    if call.dir is None and control.config.kept_in is None:
        raise Problem("D1005", "dir: this node has no data directory: name a directory for the trace")
    directory = control.config.trace_dir if call.dir is None else Path(call.dir)
    if not directory.is_absolute():
        raise Problem("D1005", f"dir: {call.dir} is relative: give an absolute path on the daemon's machine")
    settings = _settings(call, trace_settings(control.config.trace))
    with control.lifecycle.work():
        return json_response(_state(await control.node.tracer.start(directory, settings)), 201)


def _settings(call: StartTrace, usual: TraceSettings) -> TraceSettings:
    settings = fields_of(parse_reply(dataclasses.asdict(usual), TraceSettingsSummary))
    settings |= {name: value for name, value in fields_of(call).items() if name != "dir"}
    try:
        return msgspec.convert(settings, TraceSettings)
    except ValueError as error:
        raise Problem("D1005", str(error)) from None


async def stop(control: Control, request: HttpRequest) -> ASGIApp:
    """Stop the trace, if one is running. Its file is complete when this call returns."""
    await read_call(request, control.bounds, EmptyCall)
    return json_response(_state(await control.node.tracer.stop(_STOPPED_BY_CALL)))


def _realm_in_query(request: HttpRequest) -> str | None:
    query = query_fields(request)
    realm = query.optional_text("realm")
    return realm


async def _ask_all(control: Control, realm: str | None, ask: TraceAsk) -> ASGIApp:
    with control.lifecycle.work():
        return json_response(MemberTraces(members=tuple(await control.node.services(realm).traces.ask_all(ask))))


async def look_at_members(control: Control, request: HttpRequest) -> ASGIApp:
    """Ask each member of a realm for the state of its trace."""
    return await _ask_all(control, _realm_in_query(request), TraceAsk(op="status"))


async def start_members(control: Control, request: HttpRequest) -> ASGIApp:
    """Start a trace on each member of a realm."""
    call = await read_call(request, control.bounds, StartMemberTraces)
    settings = msgspec.convert(call, RemoteTraceSettings, from_attributes=True)
    return await _ask_all(control, call.realm, TraceAsk(op="start", settings=settings))


async def stop_members(control: Control, request: HttpRequest) -> ASGIApp:
    """Stop the trace of each member of a realm."""
    call = await read_call(request, control.bounds, StopMemberTraces)
    return await _ask_all(control, call.realm, TraceAsk(op="stop"))


async def peers(control: Control, request: HttpRequest) -> ASGIApp:
    """List the members whose traces a collector reads, without asking them."""
    peers = await control.node.services(_realm_in_query(request)).traces.peers()
    return json_response(TracePeers(peers=tuple(peers)))


async def read_member(control: Control, request: HttpRequest) -> ASGIApp:
    """Read the next frames of a member's trace."""
    call = await read_call(request, control.bounds, ReadMemberTrace)
    traces = control.node.services(call.realm).traces
    return json_response(await traces.read(PeerId(call.peer), call.read, call.writes_failed))


ROUTES: list[ApiRoute] = [
    ApiRoute("GET", "/v1/trace", look, OBSERVE, returns(TraceState)),
    ApiRoute("POST", "/v1/trace/start", start, owner_only, takes(StartTrace, TraceState, 201)),
    ApiRoute("POST", "/v1/trace/stop", stop, owner_only, takes(EmptyCall, TraceState)),
    ApiRoute("GET", "/v1/trace/members", look_at_members, may_trace, returns(MemberTraces, REALM_QUERY)),
    ApiRoute("POST", "/v1/trace/members/start", start_members, may_trace, takes(StartMemberTraces, MemberTraces)),
    ApiRoute("POST", "/v1/trace/members/stop", stop_members, may_trace, takes(StopMemberTraces, MemberTraces)),
    ApiRoute("POST", "/v1/trace/members/read", read_member, may_trace, takes(ReadMemberTrace, TraceChunk)),
    ApiRoute("GET", "/v1/trace/peers", peers, may_trace, returns(TracePeers, REALM_QUERY)),
]
