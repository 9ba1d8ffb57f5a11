"""Views of the monitor, and logins to the dashboard. The monitor's modules load at its first use."""

import re
from contextlib import nullcontext
from functools import partial
from typing import Final

import trio

from dep2p.base.encoding.structs import FieldError, convert_fields
from dep2p.control.dashboard import DashboardClosed, DashboardLink, OpenDashboard
from dep2p.control.monitor import LiveTopics, MonitorQuery, MonitorView, TableName, TopicSample
from dep2p.control.spread import MessageSpread
from dep2p.control.values import ValueListing
from dep2p.daemon.api.context import Control
from dep2p.daemon.api.fields import field_problem, query_fields, read_call
from dep2p.daemon.api.route_rights import owner_only
from dep2p.daemon.api.route_types import EVENTS, NETWORK_QUERY, REALM_QUERY, Flag, Query, RouteTypes, returns, takes
from dep2p.daemon.api.routing import ApiRoute, path_text
from dep2p.daemon.asgi import HIDES_PAYLOADS, SUMS_SHARDS, ASGIApp, HttpRequest
from dep2p.daemon.problems import Problem, json_response
from dep2p.daemon.tokens import IssuedToken
from dep2p.errors import AccessDeniedError
from dep2p.node.wiring.queue_store import load_queue_modules
from dep2p.protocols.rights.right_set import RightKind
lazy from dep2p.calls.mqtt_hint import pattern_of_filter
lazy from dep2p.control.monitor import ROWS_MAX
lazy from dep2p.daemon.api.monitor.feeds import SAMPLE_INTERVAL_S, ServerSentEvents, topic_samples
lazy from dep2p.daemon.api.monitor.live_topics import REPORT_INTERVAL_S, live_topics
lazy from dep2p.daemon.api.monitor.service import INTERVAL_S, NodeMonitor
lazy from dep2p.daemon.api.monitor.spread import spread_of
lazy from dep2p.daemon.api.monitor.values import list_values

_monitors: Final = trio.lowlevel.RunVar[dict[tuple[Control, bool], "NodeMonitor"]]("dep2p.monitors")


async def _monitor(control: Control, request: HttpRequest) -> "NodeMonitor":
    await load_queue_modules()
    _monitors.set(monitors := _monitors.get({}))
    sums_shards: bool = request.scope.get(SUMS_SHARDS, False)
    if (control, sums_shards) not in monitors:
        monitors[control, sums_shards] = NodeMonitor(control, sums_shards=sums_shards)
    return monitors[control, sums_shards]


def _query(request: HttpRequest) -> "MonitorQuery":
    query = query_fields(request)
    fields = query.given("table", "realm", "subject", "filter", "sort")
    fields["offset"] = query.integer_text("offset", 0, low=0, high=10**9)
    fields["limit"] = query.integer_text("limit", MonitorQuery().limit, low=1, high=ROWS_MAX)
    fields["history"] = query.choice("history", ("0", "1")) == "1"
    try:
        return convert_fields(fields, MonitorQuery, "the query")
    except FieldError as error:
        raise field_problem(error) from None


async def view(control: Control, request: HttpRequest) -> ASGIApp:
    """Return the node's health, its rates, and one page of a table."""
    monitor = await _monitor(control, request)
    return json_response(await monitor.view(_query(request), hides_texts=request.scope.get(HIDES_PAYLOADS, False)))


async def views(control: Control, request: HttpRequest) -> ASGIApp:
    """Send a view now, and another every two seconds."""
    monitor = await _monitor(control, request)
    next_view = partial(monitor.view, _query(request), hides_texts=request.scope.get(HIDES_PAYLOADS, False))
    return ServerSentEvents(control.subscriptions, nullcontext(next_view), INTERVAL_S)


async def samples(control: Control, request: HttpRequest) -> ASGIApp:
    """Join a topic or a pattern, and send its newest messages twice a second."""
    query = query_fields(request)
    realm, public = query.optional_text("realm"), query.choice("public", ("0", "1")) == "1"
    if public and realm is not None:
        raise query.wrong("realm", "the public network has no realm")
    control.lifecycle.require_running()
    source = topic_samples(control.node, path_text(request, "topic"), realm, public=public)
    return ServerSentEvents(control.subscriptions, source, SAMPLE_INTERVAL_S)


async def topic_reports(control: Control, request: HttpRequest) -> ASGIApp:
    """Send each second the count and last value of each topic that the node receives, or of a pattern that it joins."""
    query = query_fields(request)
    realm, pattern = query.optional_text("realm"), query.optional_text("pattern")
    control.lifecycle.require_running()
    return ServerSentEvents(control.subscriptions, live_topics(control.node, realm, pattern), REPORT_INTERVAL_S)


async def values(control: Control, request: HttpRequest) -> ASGIApp:
    """List the retained values of a topic or a pattern, which may have MQTT's wildcards, and the shared folders."""
    query = query_fields(request)
    realm, pattern = query.optional_text("realm"), query.optional_text("pattern") or ">"
    control.lifecycle.require_running()
    try:
        return json_response(await list_values(control, realm, pattern_of_filter(pattern) or pattern))
    except ValueError as error:
        raise query.wrong("pattern", str(error)) from None


async def spread(control: Control, request: HttpRequest) -> ASGIApp:
    """Ask the members when they received a topic message."""
    query = query_fields(request)
    realm, text = query.optional_text("realm"), path_text(request, "message")
    if not re.fullmatch("(?:[0-9a-f]{2}){1,128}", text):
        raise Problem("D1005", "a message's id is 1 to 128 bytes in hex")
    control.lifecycle.require_running()
    return json_response(await spread_of(control.node, realm, bytes.fromhex(text)))


async def open_dashboard(control: Control, request: HttpRequest) -> ASGIApp:
    """Serve the dashboard, and return a link that logs one browser in."""
    call = await read_call(request, control.bounds, OpenDashboard)
    if control.dashboard is None:
        raise Problem("D6020", "[dashboard] enabled is false")
    return json_response(await control.dashboard.link(read_only=call.read_only), 201)


async def close_dashboard(control: Control, request: HttpRequest) -> ASGIApp:
    """Revoke every login and every unused link."""
    return json_response(DashboardClosed(logins=0 if control.dashboard is None else await control.dashboard.close()))


async def _may_view(token: IssuedToken, _control: Control, request: HttpRequest) -> None:
    token.require(RightKind.OBSERVE)
    if (table := query_fields(request).optional_text("table")) in ("log", "settings"):
        raise AccessDeniedError(f"the table {table} is for the daemon's owner: no right of a token allows it")


_VIEW: Final[Query] = {
    **MonitorQuery.__annotations__,
    "table": TableName,
    "realm": str,
    "history": Flag,
}


ROUTES: list[ApiRoute] = [
    ApiRoute("GET", "/v1/monitor", view, _may_view, returns(MonitorView, _VIEW)),
    ApiRoute("GET", "/v1/monitor/events", views, _may_view, RouteTypes((MonitorView,), query=_VIEW, media_type=EVENTS)),
    ApiRoute(
        "GET",
        "/v1/monitor/topics/{topic}/samples",
        samples,
        owner_only,
        RouteTypes((TopicSample,), query=NETWORK_QUERY, media_type=EVENTS),
    ),
    ApiRoute(
        "GET",
        "/v1/monitor/live-topics",
        topic_reports,
        owner_only,
        RouteTypes((LiveTopics,), query={**REALM_QUERY, "pattern": str}, media_type=EVENTS),
    ),
    ApiRoute("GET", "/v1/monitor/values", values, owner_only, returns(ValueListing, {**REALM_QUERY, "pattern": str})),
    ApiRoute("GET", "/v1/monitor/messages/{message}/spread", spread, owner_only, returns(MessageSpread, REALM_QUERY)),
    ApiRoute("POST", "/v1/dashboard/logins", open_dashboard, owner_only, takes(OpenDashboard, DashboardLink, 201)),
    ApiRoute("DELETE", "/v1/dashboard/logins", close_dashboard, owner_only, returns(DashboardClosed)),
]
