"""Queues by name in a realm: who hosts them, and publishes that wait in the outbox for their host."""

from contextlib import suppress

from dep2p.control.queues import OutboxQueueMessage
from dep2p.control.replies import DeliveryReceipt
from dep2p.daemon.api.capture_rights import require_captured_topics
from dep2p.daemon.api.context import Control
from dep2p.daemon.api.fields import query_fields, read_json
from dep2p.daemon.api.resources.receipts import receipt_reply
from dep2p.daemon.api.route_rights import OBSERVE, InPath
from dep2p.daemon.api.route_types import REALM_QUERY, RouteTypes, returns
from dep2p.daemon.api.routes.delivery import checked_ttl_s
from dep2p.daemon.api.routes.queues.publishing import wire_message
from dep2p.daemon.api.routing import ApiRoute, path_text
from dep2p.daemon.asgi import ASGIApp, HttpRequest
from dep2p.daemon.problems import Problem, json_response
from dep2p.daemon.tokens import IssuedToken
from dep2p.errors import QueueNotFoundError
from dep2p.protocols.queues.hosts import HostedQueue, HostedQueues
from dep2p.protocols.queues.operations.catalog import CHANNEL, QUEUE
from dep2p.protocols.rights.captured_topics import lacked_topic_right
from dep2p.protocols.rights.right_set import RightKind


def _realm(request: HttpRequest) -> str | None:
    query = query_fields(request)
    realm = query.optional_text("realm")
    return realm or None


async def hosts(control: Control, request: HttpRequest) -> ASGIApp:
    """List the realm's queues with their hosts, or search for the hosts of one."""
    name = path_text(request, "queue") if "queue" in request.path_params else None
    try:
        return json_response(HostedQueues(tuple(await control.node.queues.hosts(name, realm=_realm(request)))))
    except ValueError as error:
        raise Problem("D1005", str(error)) from None


async def find_channel(control: Control, request: HttpRequest) -> ASGIApp:
    """Find the copy of a capture that has a channel. If its copy is gone, another one continues the channel."""
    name, channel = path_text(request, "queue"), path_text(request, "channel")
    try:
        return json_response(await control.node.queues.channel_host(name, channel, _realm(request)))
    except ValueError as error:
        raise Problem("D1005", str(error)) from None


async def send(control: Control, request: HttpRequest) -> ASGIApp:
    """Put one message into the outbox, from which it reaches the queue when its host is up."""
    realm, name = _realm(request), path_text(request, "queue")
    call = (await read_json(request, control.bounds)).struct(OutboxQueueMessage, "a message")
    message, ttl_s = wire_message(control, call.message), checked_ttl_s(call.ttl_s)
    host = None if call.host is None else await control.find_peer(call.host, realm)
    with control.lifecycle.work():
        try:
            receipt = await control.node.queues.send_encoded(name, message, host, realm, ttl_s)
        except ValueError as error:
            raise Problem("D1005", str(error)) from None
    control.receipts.add(receipt)
    return json_response(receipt_reply(receipt), 202)


async def _may_send(token: IssuedToken, control: Control, request: HttpRequest) -> None:
    name, kinds = path_text(request, "queue"), (RightKind.QUEUE_PUBLISH,)
    token.require(RightKind.QUEUE_PUBLISH, name)
    if lacked_topic_right(token.rights, kinds, name) is None:
        return
    realm, host = _realm(request), (await read_json(request, control.bounds)).optional_text("host")
    with suppress(ValueError):  # a wrong name, which the action reports
        for each in [host] if host else [each.host for each in await control.node.queues.hosts(name, realm=realm)]:
            with suppress(QueueNotFoundError):  # the message waits in the outbox, and fails at its host
                await require_captured_topics(token, control, kinds, name, realm, each)


async def _may_find_channel(token: IssuedToken, control: Control, request: HttpRequest) -> None:
    name = path_text(request, "queue")
    token.require(RightKind.QUEUE_CONSUME, name)
    realm, kinds = _realm(request), (RightKind.QUEUE_CONSUME,)
    for each in await control.node.queues.hosts(realm=realm):
        if each.name == name and each.is_up:
            with suppress(QueueNotFoundError):
                await require_captured_topics(token, control, kinds, name, realm, each.host)


_ANY_USE = (RightKind.QUEUE_PUBLISH, RightKind.QUEUE_CONSUME, RightKind.QUEUE_ADMINISTER, RightKind.OBSERVE)
ROUTES: list[ApiRoute] = [
    ApiRoute("GET", "/v1/queue-hosts", hosts, OBSERVE, returns(HostedQueues, REALM_QUERY)),
    ApiRoute("GET", f"{QUEUE}/hosts", hosts, InPath("queue", *_ANY_USE), returns(HostedQueues, REALM_QUERY)),
    ApiRoute(
        "POST",
        f"{CHANNEL}/find",
        find_channel,
        _may_find_channel,
        returns(HostedQueue, REALM_QUERY),
    ),
    ApiRoute(
        "POST",
        f"{QUEUE}/outbox",
        send,
        _may_send,
        RouteTypes((DeliveryReceipt,), OutboxQueueMessage, REALM_QUERY, (202,)),
    ),
]
