"""The right that each route of the control API needs of an issued token.

A route that `RULES` does not name is for the daemon's owner alone. So a new route is closed until a line here opens it.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Final
from urllib.parse import unquote

from dep2p.daemon.api.context import Control
from dep2p.daemon.api.fields import query_fields, read_json
from dep2p.daemon.api.queue_choice import chosen_queues
from dep2p.daemon.asgi import HttpRequest
from dep2p.daemon.tokens import IssuedToken
from dep2p.errors import AccessDeniedError, QueueNotFoundError
from dep2p.protocols.queues.ordering.placement import is_shard_of, queue_of_shard
from dep2p.protocols.rights.right_set import RightKind

if TYPE_CHECKING:
    from dep2p.queues.api.queues import Queues

TOKEN_KEY: Final = "dep2p.token"
"""The key of the caller's `IssuedToken` in the ASGI scope. The owner's calls have none."""

Rule = Callable[[IssuedToken, Control, HttpRequest], Awaitable[None]]
"""Raises AccessDeniedError unless the token may make the call."""


async def authorize(route_name: str, control: Control, request: HttpRequest) -> None:
    """Check the caller's rights before a route's action runs. Raises AccessDeniedError, and the problems of a body."""
    token: IssuedToken | None = request.scope.get(TOKEN_KEY)
    if token is None:
        return
    try:
        rule = RULES.get(route_name)
        if rule is None:
            raise AccessDeniedError(f"{route_name} is for the daemon's owner: no right of a token allows it")
        await rule(token, control, request)
    except AccessDeniedError:
        control.counts["token_denied"] += 1
        raise


async def _every_token(_token: IssuedToken, _control: Control, _request: HttpRequest) -> None:
    """Allow a call that shows nothing but the daemon's health."""


def _some(*kinds: RightKind) -> Rule:
    """Need one of these kinds, for any name.

    That is enough for a route whose path has a random id: only a call that was checked by name has got the id.
    """

    async def rule(token: IssuedToken, _control: Control, _request: HttpRequest) -> None:
        if not any(map(token.rights.allows_some, kinds)):
            token.require(kinds[0])

    return rule


def _in_path(part: str, *kinds: RightKind) -> Rule:
    """Need one of these kinds for the name in the path."""

    async def rule(token: IssuedToken, control: Control, request: HttpRequest) -> None:
        name = _path(request, part)
        if part == "queue":
            await require_for_queue(token, control, name, kinds, lambda: chosen_queues(control, query_fields(request)))
        elif not any(token.rights.allows(kind, name) for kind in kinds):
            token.require(kinds[0], name)

    return rule


async def require_for_queue(
    token: IssuedToken, control: Control, queue: str, kinds: Sequence[RightKind], broker: Callable[[], "Queues"]
) -> None:
    """Need one of these kinds for a queue of ``broker``. A shard has the rights of its distributed queue."""

    def allows(name: str) -> bool:
        return any(token.rights.allows(kind, name) for kind in kinds)

    is_clear = allows(queue) == allows(queue_of_shard(queue))
    for name in [queue] if is_clear else await _rights_names(control, broker, queue):
        if not allows(name):
            token.require(kinds[0], name)


async def _rights_names(control: Control, broker: Callable[[], "Queues"], name: str) -> list[str]:
    """Ask the broker whether a queue whose name has the form of a shard's is one; return the names that need the right.

    A shard has one partition, its controllers alone administer it, and its name ends in the id of one of them.
    """
    distributed = queue_of_shard(name)
    if is_shard_of(name, control.node.peer_id):
        return [distributed]
    try:
        info = await broker().info(name)
    except QueueNotFoundError:
        return [name]
    if isinstance(info.access.administer, str) or info.options.partitions > 1:
        return [name]
    if any(is_shard_of(name, each) for each in info.access.administer):
        return [distributed]
    return [name, distributed]  # it may be the shard of a controller that was removed from the realm


def _in_query(parameter: str, kind: RightKind) -> Rule:
    async def rule(token: IssuedToken, _control: Control, request: HttpRequest) -> None:
        token.require(kind, query_fields(request).text(parameter))

    return rule


def _in_body(kind: RightKind) -> Rule:
    async def rule(token: IssuedToken, control: Control, request: HttpRequest) -> None:
        token.require(kind, (await read_json(request, control.bounds)).text("name"))

    return rule


def _path(request: HttpRequest, part: str) -> str:
    return unquote(str(request.path_params[part]))


async def _monitor(token: IssuedToken, _control: Control, request: HttpRequest) -> None:
    token.require(RightKind.OBSERVE)
    if (table := query_fields(request).optional_text("table")) in ("log", "settings"):
        raise AccessDeniedError(f"the table {table} is for the daemon's owner: no right of a token allows it")


async def _list_or_serve_sessions(token: IssuedToken, _control: Control, request: HttpRequest) -> None:
    name = query_fields(request).optional_text("serve")
    if name is None:
        token.require(RightKind.OBSERVE)
    else:
        token.require(RightKind.SERVE, name)


async def _set_schedule(token: IssuedToken, control: Control, request: HttpRequest) -> None:
    for kind in (RightKind.QUEUE_ADMINISTER, RightKind.QUEUE_PUBLISH):
        await _in_path("queue", kind)(token, control, request)


# The list of sessions shows their ids, so an id proves nothing here.


async def _opened_session(token: IssuedToken, control: Control, request: HttpRequest) -> None:
    await _some(RightKind.SESSION)(token, control, request)
    token.require(RightKind.SESSION, control.sessions.opened(_path(request, "id")).name)


async def _served_session(token: IssuedToken, control: Control, request: HttpRequest) -> None:
    await _some(RightKind.SERVE)(token, control, request)
    token.require(RightKind.SERVE, control.node.sessions.find(_path(request, "id")).name)


_QUEUE: Final = "/v1/queues/{queue}"
_CHANNEL: Final = f"{_QUEUE}/channels/{{channel}}"
_OBSERVE: Final = _some(RightKind.OBSERVE)
_STREAM_END: Final = _some(RightKind.STREAM, RightKind.SERVE)
_PUT: Final = _in_path("queue", RightKind.QUEUE_PUBLISH)
_CONSUME: Final = _in_path("queue", RightKind.QUEUE_CONSUME)
_ADMINISTER: Final = _in_path("queue", RightKind.QUEUE_ADMINISTER)
_DESCRIBE: Final = _in_path(
    "queue", RightKind.QUEUE_CONSUME, RightKind.QUEUE_PUBLISH, RightKind.QUEUE_ADMINISTER, RightKind.OBSERVE
)

RULES: Final[dict[str, Rule]] = {
    # The daemon
    "GET /healthz": _every_token,
    "GET /readyz": _every_token,
    "GET /metrics": _some(RightKind.METRICS, RightKind.OBSERVE),
    "GET /v1/status": _OBSERVE,
    "GET /v1/limits": _OBSERVE,
    "GET /v1/events": _OBSERVE,
    "GET /v1/trace": _OBSERVE,
    "GET /v1/monitor": _monitor,
    "GET /v1/monitor/events": _monitor,
    # Peers and realms
    "GET /v1/peers": _OBSERVE,
    "GET /v1/blocks": _OBSERVE,
    "GET /v1/realms": _OBSERVE,
    "GET /v1/realms/{realm}/members": _OBSERVE,
    "GET /v1/realms/{realm}/ledger": _OBSERVE,
    "GET /v1/fields": _OBSERVE,
    # Requests, notifies and services
    "POST /v1/requests": _in_body(RightKind.REQUEST),
    "POST /v1/notifies": _in_body(RightKind.REQUEST),
    "GET /v1/notifies": _in_query("name", RightKind.SERVE),
    "POST /v1/notifies/{id}": _some(RightKind.SERVE),
    "POST /v1/replies": _in_body(RightKind.SERVE),
    "POST /v1/replies/{id}": _some(RightKind.SERVE),
    "GET /v1/services": _OBSERVE,
    "GET /v1/services/{name}": _in_path("name", RightKind.REQUEST, RightKind.OBSERVE),
    "POST /v1/services/{name}/requests": _in_path("name", RightKind.REQUEST),
    # Reliable messages
    "POST /v1/deliveries": _in_body(RightKind.REQUEST),
    "GET /v1/deliveries": _OBSERVE,
    "GET /v1/deliveries/{id}": _some(RightKind.REQUEST, RightKind.PUBLISH, RightKind.OBSERVE),
    "GET /v1/outbox": _OBSERVE,
    # Streams
    "POST /v1/streams": _in_body(RightKind.STREAM),
    "GET /v1/streams": _in_query("accept", RightKind.SERVE),
    "POST /v1/streams/{id}/items": _STREAM_END,
    "GET /v1/streams/{id}/items": _STREAM_END,
    "DELETE /v1/streams/{id}": _STREAM_END,
    # Sessions
    "GET /v1/sessions": _list_or_serve_sessions,
    "POST /v1/sessions": _in_body(RightKind.SESSION),
    "POST /v1/sessions/{id}/take": _opened_session,
    "POST /v1/sessions/{id}/requests": _opened_session,
    "DELETE /v1/sessions/{id}": _opened_session,
    "POST /v1/sessions/pushes": _in_body(RightKind.SERVE),
    "POST /v1/sessions/{id}/pushes": _served_session,
    "POST /v1/sessions/{id}/responses": _served_session,
    "POST /v1/sessions/{id}/end": _served_session,
    # Topics
    "GET /v1/topics": _OBSERVE,
    "GET /v1/topics/{topic}": _in_path("topic", RightKind.SUBSCRIBE, RightKind.PUBLISH, RightKind.OBSERVE),
    "GET /v1/topics/{topic}/handle": _in_path("topic", RightKind.SUBSCRIBE, RightKind.PUBLISH),
    "GET /v1/topics/{topic}/messages": _in_path("topic", RightKind.SUBSCRIBE),
    "POST /v1/topics/{topic}/messages": _in_path("topic", RightKind.PUBLISH),
    "POST /v1/topics/{topic}/gathers": _in_path("topic", RightKind.PUBLISH),
    "POST /v1/answers": _some(RightKind.SUBSCRIBE),
    # Queues
    "GET /v1/queues": _OBSERVE,
    f"GET {_QUEUE}": _DESCRIBE,
    f"GET {_QUEUE}/route": _DESCRIBE,
    f"GET {_CHANNEL}/consumers": _DESCRIBE,
    f"GET {_CHANNEL}/locks": _DESCRIBE,
    f"POST {_QUEUE}/messages": _PUT,
    f"POST {_QUEUE}/batches": _PUT,
    f"POST {_QUEUE}/publishes": _PUT,
    f"POST {_QUEUE}/destinations": _PUT,
    f"GET {_QUEUE}/messages": _CONSUME,
    f"GET {_QUEUE}/export": _CONSUME,
    f"POST {_QUEUE}/browse": _CONSUME,
    f"POST {_CHANNEL}": _in_path("queue", RightKind.QUEUE_CONSUME, RightKind.QUEUE_ADMINISTER),
    f"POST {_CHANNEL}/consume": _CONSUME,
    f"POST {_CHANNEL}/receive": _CONSUME,
    f"POST {_CHANNEL}/ack": _CONSUME,
    f"POST {_CHANNEL}/invisible": _CONSUME,
    f"GET {_CHANNEL}/dead-letters": _CONSUME,
    "POST /v1/queue-consumers/{consumer}/results": _some(RightKind.QUEUE_CONSUME),
    "POST /v1/queues": _in_body(RightKind.QUEUE_ADMINISTER),
    f"DELETE {_QUEUE}": _ADMINISTER,
    f"POST {_QUEUE}/pause": _ADMINISTER,
    f"POST {_QUEUE}/resume": _ADMINISTER,
    f"POST {_QUEUE}/empty": _ADMINISTER,
    f"GET {_QUEUE}/stats": _DESCRIBE,
    f"POST {_QUEUE}/limits": _ADMINISTER,
    f"POST {_CHANNEL}/limits": _ADMINISTER,
    f"GET {_QUEUE}/deferred": _CONSUME,
    f"POST {_QUEUE}/deferred/cancel": _ADMINISTER,
    f"POST {_QUEUE}/deferred/reschedule": _ADMINISTER,
    f"GET {_QUEUE}/schedules": _CONSUME,
    f"POST {_QUEUE}/schedules/{{schedule}}": _set_schedule,
    f"DELETE {_QUEUE}/schedules/{{schedule}}": _ADMINISTER,
    f"POST {_QUEUE}/move": _ADMINISTER,
    f"POST {_QUEUE}/expand": _ADMINISTER,
    f"POST {_QUEUE}/retention": _ADMINISTER,
    f"POST {_CHANNEL}/seek": _ADMINISTER,
    f"DELETE {_CHANNEL}": _ADMINISTER,
    f"POST {_CHANNEL}/dead-letters/replay": _ADMINISTER,
    f"POST {_CHANNEL}/dead-letters/delete": _ADMINISTER,
}
"""The rule of each route, by its method and template."""
