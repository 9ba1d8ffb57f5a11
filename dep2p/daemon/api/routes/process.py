"""Health, metrics, status, configuration, events, drain and shutdown."""

import dataclasses
import os
from typing import Final

import dep2p
from dep2p.base.concurrency.imports import import_in_thread
from dep2p.base.limits import limits_in_force
from dep2p.config.values import nearest
from dep2p.control.calls import EmptyCall
from dep2p.control.replies import (
    Configuration,
    ConfigurationPaths,
    ConnectionCounts,
    DaemonStatus,
    DrainState,
    EventLine,
    Health,
    LimitsSummary,
    MemberQuotas,
    Readiness,
    ShutdownState,
    StoreOwnershipSummary,
    parse_reply,
)
from dep2p.daemon.api.context import Control
from dep2p.daemon.api.fields import query_fields, read_call
from dep2p.daemon.api.monitor.store_faults import store_faults
from dep2p.daemon.api.resources.event_feed import EVENT_KINDS
from dep2p.daemon.api.resources.subscriptions import LinesResponse
from dep2p.daemon.api.route_rights import OBSERVE, AnyName, every_token, owner_only
from dep2p.daemon.api.route_types import REALM_QUERY, RouteTypes, feed_of, returns, takes
from dep2p.daemon.api.routes.peers import limited_peers
from dep2p.daemon.api.routing import ApiRoute
from dep2p.daemon.asgi import ASGIApp, HttpRequest, HttpResponse
from dep2p.daemon.problems import json_response
from dep2p.node.wiring.queue_store import load_queue_modules
from dep2p.protocols.rights.right_set import RightKind
lazy from dep2p.daemon.api.metrics.collector import CONTENT_TYPE, render
lazy from dep2p.daemon.api.monitor.member_health import health_rows

_QUOTAS_SHOWN: Final = 16
"""Members whose quotas `status` shows."""
_UNREACHED_SHOWN: Final = 8
_LIMITED_SHOWN: Final = 16
"""Peers over limited relays that `status` shows."""


async def healthz(control: Control, _request: HttpRequest) -> HttpResponse:
    """Report whether the node is running."""
    state = control.lifecycle.state
    alive = state != "stopping"
    listening = bool(control.node.listen_addrs())
    body = Health(status="ok" if alive else "stopping", state=state, listening=listening)
    return json_response(body, 200 if alive else 503)


async def readyz(control: Control, _request: HttpRequest) -> HttpResponse:
    """Report whether the node accepts work, and the reasons if it does not."""
    reasons: list[str] = []
    if control.lifecycle.state != "running":
        reasons.append(f"the daemon is {control.lifecycle.state}")
    if control.config.node.listen and not control.node.listen_addrs():
        reasons.append("the node is not listening on any of its addresses")
    # Every token may call this route, so the reasons name no file or server.
    down = [each.store for each in store_faults(control) if each.is_down]
    reasons += [f"the {store} store is failing (`dep2p check` shows the cause)" for store in down]
    if (loss := control.node.losses.latest) is not None:
        reasons.append(f"a store has lost {loss.what} (see `dep2p losses`, then acknowledge the loss)")
    return json_response(Readiness(ready=not reasons, reasons=tuple(reasons)), 503 if reasons else 200)


def _store_problems(control: Control) -> list[str]:
    return [f"the {each.store} store is failing: {each.problem}" for each in store_faults(control)]


async def metrics(control: Control, _request: HttpRequest) -> ASGIApp:
    """Return the metrics in Prometheus' text format."""
    await import_in_thread("dep2p.daemon.api.metrics.collector")  # loads prometheus-client, at the first scrape
    await load_queue_modules()
    if (engine := control.node.queues.ownership.engine_if_here) is not None:
        await engine.figures.refresh()
    return HttpResponse(render(control, health_rows(control.node)), CONTENT_TYPE)


async def status(control: Control, _request: HttpRequest) -> ASGIApp:
    """Return the status, for `dep2p status`."""
    node = control.node
    connections = node.host.connections()
    inbound = sum(1 for connection in connections if connection.direction == "inbound")
    peers = dict.fromkeys(connection.peer for connection in connections)
    stats = node.stats()
    return json_response(
        DaemonStatus(
            peer_id=node.peer_id,
            version=dep2p.__version__,
            pid=os.getpid(),
            state=control.lifecycle.state,
            started_at_s=round(control.started_unix_s, 3),
            uptime_s=float(str(stats.get("uptime_s", 0))),
            data_dir=str(control.config.kept_in or ""),
            listen=tuple(node.listen_addrs()),
            peers=len(peers),
            connections=ConnectionCounts(inbound=inbound, outbound=len(connections) - inbound),
            realms=tuple(node.realms()),
            streams=len(control.streams),
            subscriptions=control.subscriptions.by_kind(),
            in_flight=control.lifecycle.in_flight,
            queues=parse_reply(node.queue_store.status(), StoreOwnershipSummary),
            nsq=None if control.nsq is None else control.nsq.status(),
            mqtt=None if control.mqtt is None else control.mqtt.status(),
            problems=(*control.problems, *_store_problems(control), *node.unreached_bootstrap()[:_UNREACHED_SHOWN]),
            losses=node.losses.unacknowledged,
            quotas=tuple(
                MemberQuotas(peer=each.peer, held=dict(each.held), refused=dict(each.refused))
                for each in node.quotas()[:_QUOTAS_SHOWN]
            ),
            limited=tuple(limited_peers(connections)[:_LIMITED_SHOWN]),
            network=node.network(),
            messaging=plain(stats.get("realms", {})),
            pubsub=plain(stats.get("pubsub", {})),
            public_pubsub=plain(stats.get("public_pubsub", [])),
            counters=dict(node.counters()),
        )
    )


async def configuration(control: Control, _request: HttpRequest) -> ASGIApp:
    """Return the configuration in effect. It names the files of secrets, never their content."""
    config = control.config
    return json_response(
        Configuration(
            values=config.as_dict(),
            origins=dict(config.origins),
            file=None if config.file is None else str(config.file),
            paths=ConfigurationPaths(
                key_file=str(config.key_file), socket=str(config.socket_path), token_file=str(config.token_file)
            ),
        )
    )


async def limits(control: Control, _request: HttpRequest) -> ASGIApp:
    """Return every limit of the node and of the control API."""
    node, bounds = limits_in_force(control.node.limits), dataclasses.asdict(control.bounds)
    return json_response(LimitsSummary(node=node, control=bounds))


async def events(control: Control, request: HttpRequest) -> ASGIApp:
    """Stream new events."""
    query = query_fields(request)
    types, realm = query.text("types", ""), query.optional_text("realm")
    kinds = [kind.strip() for kind in types.split(",") if kind.strip()]
    for kind in kinds:
        if kind not in EVENT_KINDS:
            raise query.wrong("types", f"there is no event {kind[:80]!r}; {nearest(kind, EVENT_KINDS)}")
    only = None if realm is None else control.node.realm(realm).realm_id
    return LinesResponse(*control.events.subscribe(frozenset(kinds or EVENT_KINDS), only))


async def drain(control: Control, request: HttpRequest) -> ASGIApp:
    """Stop accepting work; respond when all work is done or the drain timeout expires."""
    await read_call(request, control.bounds, EmptyCall)
    if control.lifecycle.state == "running":
        # In a task of its own: it must go on when the caller hangs up.
        control.nursery.start_soon(control.lifecycle.drain)
    await control.lifecycle.drained.wait()
    return json_response(DrainState(state=control.lifecycle.state, in_flight=control.lifecycle.in_flight))


async def shutdown(control: Control, request: HttpRequest) -> ASGIApp:
    """Drain and stop; respond immediately."""
    await read_call(request, control.bounds, EmptyCall)
    control.lifecycle.stop_requested.set()
    return json_response(ShutdownState(state="stopping"), 202)


def plain(value: object) -> object:
    """Convert dataclasses, mappings and sequences to JSON's types."""
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return {field.name: plain(getattr(value, field.name)) for field in dataclasses.fields(value)}
    if isinstance(value, dict):
        return {str(key): plain(item) for key, item in value.items()}  # pyright: ignore[reportUnknownVariableType, reportUnknownArgumentType]
    if isinstance(value, list | tuple):
        return [plain(item) for item in value]  # pyright: ignore[reportUnknownVariableType, reportUnknownArgumentType]
    return value if value is None or isinstance(value, str | int | float | bool) else str(value)


ROUTES: list[ApiRoute] = [
    ApiRoute("GET", "/healthz", healthz, every_token, RouteTypes((Health,), statuses=(200, 503))),
    ApiRoute("GET", "/readyz", readyz, every_token, RouteTypes((Readiness,), statuses=(200, 503))),
    ApiRoute(
        "GET", "/metrics", metrics, AnyName(RightKind.METRICS, RightKind.OBSERVE), RouteTypes(media_type="text/plain")
    ),
    ApiRoute("GET", "/v1/status", status, OBSERVE, returns(DaemonStatus)),
    ApiRoute("GET", "/v1/config", configuration, owner_only, returns(Configuration)),
    ApiRoute("GET", "/v1/limits", limits, OBSERVE, returns(LimitsSummary)),
    ApiRoute("GET", "/v1/events", events, OBSERVE, feed_of({**REALM_QUERY, "types": str}, EventLine)),
    ApiRoute("POST", "/v1/drain", drain, owner_only, takes(EmptyCall, DrainState)),
    ApiRoute("POST", "/v1/shutdown", shutdown, owner_only, takes(EmptyCall, ShutdownState, 202)),
]
