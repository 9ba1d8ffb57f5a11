"""Services: list them, ask any member, ask all members about one."""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

import msgspec
import trio

from dep2p.base.seams import time
from dep2p.control.calls import RequestAny
from dep2p.control.encoding import fields_of
from dep2p.control.link import RequestAnyOp
from dep2p.control.replies import (
    RequestReply,
    ServiceAnswer,
    ServiceAnswers,
    ServiceDetails,
    ServiceList,
    ServiceSummary,
)
from dep2p.daemon.api.context import Control
from dep2p.daemon.api.fields import (
    checked_name,
    checked_size,
    headers_of,
    payload_of,
    query_fields,
    read_call,
    request_reply,
    within,
)
from dep2p.daemon.api.route_rights import OBSERVE, InPath
from dep2p.daemon.api.route_types import REALM_QUERY, returns, takes
from dep2p.daemon.api.routing import ApiRoute, WithShortcut, path_text
from dep2p.daemon.asgi import ASGIApp, HttpRequest
from dep2p.daemon.problems import json_response, problem_of
from dep2p.errors import Dep2pError
from dep2p.node.messaging.any_call import AnyCall
from dep2p.node.messaging.context import OnAnswer, Withdraw
from dep2p.node.messaging.member_services import AnyAnswer, FirstOutcome, ServiceMember, ServiceMemberInfo
from dep2p.protocols.rights.right_set import RightKind
from dep2p.protocols.services.options import AnyOptions
from dep2p.types import PeerId

_ENCODE: Final = msgspec.msgpack.Encoder().encode


async def listing(control: Control, request: HttpRequest) -> ASGIApp:
    """List the services of a realm and the members that offer each."""
    query = query_fields(request)
    realm = query.optional_text("realm")
    services = control.node.services(realm).services
    rows = [_summary(member) for name in services.names() for member in services.members(name)]
    return json_response(ServiceList(services=tuple(rows)))


def _summary(member: ServiceMember) -> ServiceSummary:
    offer, standing = member.offer, member.standing
    return ServiceSummary(
        name=offer.name,
        group=offer.group,
        version=offer.version,
        schema=offer.schema,
        peer=member.peer,
        connected=member.is_connected,
        in_flight=0 if standing is None else standing.in_flight,
        time_ms=None if standing is None or standing.time_s is None else round(standing.time_s * 1000, 3),
        failures=0 if standing is None else standing.failures,
    )


def _call_of(control: Control, op: RequestAnyOp) -> AnyCall:
    name, body = checked_name(op.name), checked_size(op.body, control.config.limits.message_bytes_max)
    usual_s, most_s = control.config.limits.request_timeout_s, control.bounds.timeout_max_s
    timeout_s = within("timeout_s", op.timeout_s, default=usual_s, high=most_s)
    return AnyCall(
        name, body, timeout_s, op.idempotent, headers_of(op.headers), op.group, op.version, op.schema, op.wait
    )


async def request_service(control: Control, op: RequestAnyOp) -> RequestReply:
    """Ask any member that offers the service."""
    call, services, started_s = _call_of(control, op), control.node.services(op.realm).services, time.perf_counter()
    options: AnyOptions = {
        "timeout_s": call.timeout_s,
        "idempotent": op.idempotent,
        "headers": call.headers,
        "group": op.group,
        "version": op.version,
        "schema": op.schema,
        "wait": op.wait,
    }
    with control.lifecycle.work():
        answer = await services.request_any(call.name, call.body, options)
    return request_reply(answer.peer, answer.data, time.perf_counter() - started_s)


def begin_service_request(control: Control, op: RequestAnyOp, on_result: OnAnswer) -> Withdraw | None:
    """The `Shortcut` of `request_service`."""
    call, services = _call_of(control, op), control.node.services(op.realm).services
    control.lifecycle.require_running()
    request = _BegunRequest(control, on_result)
    if (give_up := services.begin_request(call, request.on_outcome)) is None:
        return None
    control.lifecycle.begin_work()
    return partial(request.withdraw, give_up)


class _BegunRequest:
    """A request to a service whose first try has no task. Only the tries after a failed one get a task."""

    __slots__ = ("_control", "_on_result", "_retries", "_started_s")

    def __init__(self, control: Control, on_result: OnAnswer) -> None:
        self._control, self._on_result, self._started_s = control, on_result, time.perf_counter()
        self._retries: trio.CancelScope | None = None

    def on_outcome(self, outcome: FirstOutcome) -> None:
        if callable(outcome):
            self._retries = trio.CancelScope()
            self._control.nursery.start_soon(self._try_again, outcome, self._retries)
            return
        self._control.lifecycle.end_work()
        result: bytes | Exception
        try:
            if isinstance(outcome, Exception):
                result = outcome
            else:
                result = _ENCODE(request_reply(outcome.peer, outcome.data, time.perf_counter() - self._started_s))
        except Exception as error:  # it must not reach the connection's reader, which has other answers in hand
            result = error
        self._on_result(result)

    async def _try_again(self, tries: Callable[[], Awaitable[AnyAnswer]], scope: trio.CancelScope) -> None:
        with scope:
            await trio.lowlevel.checkpoint_if_cancelled()  # a try sends before it waits
            outcome: FirstOutcome
            try:
                outcome = await tries()
            except Exception as error:
                outcome = error
            if not scope.cancel_called:
                self.on_outcome(outcome)

    def withdraw(self, give_up_first_try: Withdraw) -> None:
        self._control.lifecycle.end_work()
        if self._retries is None:
            give_up_first_try()
        else:
            self._retries.cancel()


async def request_any(control: Control, request: HttpRequest) -> ASGIApp:
    """Ask any member that offers the service."""
    call = await read_call(request, control.bounds, RequestAny)
    name, data = path_text(request, "name"), payload_of(call, control.config.limits.message_bytes_max)
    filters = call.group, call.version, call.schema
    op = RequestAnyOp(name, data, call.timeout_s, call.idempotent, call.headers, call.realm, *filters, call.wait)
    return json_response(await request_service(control, op))


async def info(control: Control, request: HttpRequest) -> ASGIApp:
    """Ask each member that offers the service about it."""
    name = checked_name(path_text(request, "name"))
    query = query_fields(request)
    realm = query.optional_text("realm")
    with control.lifecycle.work():
        answers = await control.node.services(realm).services.infos(name)
    return json_response(ServiceAnswers(members=tuple(_answer(peer, answer) for peer, answer in answers.items())))


def _answer(peer: PeerId, answer: ServiceMemberInfo | Dep2pError) -> ServiceAnswer:
    if isinstance(answer, Dep2pError):
        return ServiceAnswer(peer=peer, error=problem_of(answer))
    return ServiceAnswer(
        peer=peer,
        rtt_ms=round(answer.rtt_s * 1000, 3),
        services=tuple(msgspec.convert(fields_of(each), ServiceDetails) for each in answer.services),
    )


ROUTES: list[ApiRoute] = [
    ApiRoute("GET", "/v1/services", listing, OBSERVE, returns(ServiceList, REALM_QUERY)),
    ApiRoute(
        "POST",
        "/v1/services/{name}/requests",
        request_any,
        InPath("name", RightKind.REQUEST),
        takes(RequestAny, RequestReply),
        link={RequestAnyOp: WithShortcut(request_service, begin_service_request)},
        path_names=("name",),
    ),
    ApiRoute(
        "GET",
        "/v1/services/{name}",
        info,
        InPath("name", RightKind.REQUEST, RightKind.OBSERVE),
        returns(ServiceAnswers, REALM_QUERY),
        path_names=("name",),
    ),
]
