"""Reads what all calls about queues have: the choice of a broker, and a body or a query."""

from dep2p.daemon.api.context import Control
from dep2p.daemon.api.fields import Fields, query_fields, read_json
from dep2p.daemon.api.queue_choice import chosen_queues
from dep2p.daemon.asgi import HttpRequest
from dep2p.daemon.problems import Problem
from dep2p.node.queues.public.queues import Queues


async def broker_and_body(control: Control, request: HttpRequest) -> tuple[Queues, Fields]:
    """Return the queues and the body of a call with a JSON body."""
    query = query_fields(request)
    queues = await chosen_queues(control, query)
    query.finish()
    return queues, await read_json(request, control.bounds)


def query_alone(request: HttpRequest) -> Fields:
    """Return the query of a call that takes no body. Raises :class:`Problem` for a body, whose fields would be
    ignored."""
    if request.headers.get("content-length", "0") != "0" or "transfer-encoding" in request.headers:
        raise Problem("D1005", "this call takes no body: its fields are query parameters")
    return query_fields(request)
