"""The structs and query parameters that a route states, for the OpenAPI document and the check of a query."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Annotated, Final, Literal

from msgspec import Meta, Struct

from dep2p.daemon.api.resources.server_sent_events import JSON_EVENTS

JSON: Final = "application/json"
LINES: Final = "application/x-ndjson"
EVENTS: Final = JSON_EVENTS.content_type
ITEMS: Final = "application/octet-stream"


@dataclass(frozen=True, slots=True)
class RouteTypes:
    """The types of one route."""

    replies: tuple[type[Struct], ...] = ()
    """The answer is one of these; of a feed, each line or event is."""
    call: type[Struct] | None = None
    query: Mapping[str, object] = field(default_factory=dict[str, object])
    """The type of each parameter; a name that ends in ! is required. Any other parameter is refused."""
    statuses: tuple[int, ...] = (200,)
    media_type: str = JSON
    uploads: tuple[str, ...] = ()
    """The media types of streamed bodies that it takes."""


def returns(reply: type[Struct], query: Mapping[str, object] | None = None) -> RouteTypes:
    """Return the types of a route without a body."""
    return RouteTypes((reply,), None, query or {})


def takes(call: type[Struct], reply: type[Struct], status: int = 200) -> RouteTypes:
    """Return the types of a route with a JSON body."""
    return RouteTypes((reply,), call, statuses=(status,))


def of_broker(call: type[Struct], reply: type[Struct], status: int = 200) -> RouteTypes:
    """Return the types of a route with a JSON body, whose query chooses a broker of queues."""
    return RouteTypes((reply,), call, BROKER_QUERY, (status,))


def feed_of(query: Mapping[str, object], *lines: type[Struct], call: type[Struct] | None = None) -> RouteTypes:
    """Return the types of a feed of JSON lines."""
    return RouteTypes(lines, call, query, media_type=LINES)


Flag = Literal["0", "1"]
Whole = Annotated[int, Meta(ge=0)]
Positive = Annotated[int, Meta(ge=1)]
Query = dict[str, object]
REALM_QUERY: Final[Query] = {"realm": str}
NETWORK_QUERY: Final[Query] = {"realm": str, "public": Flag}
BROKER_QUERY: Final[Query] = {"realm": str, "peer": str, "follow": str}
BETWEEN_NODES: Final = ("op", "only_again", "of_placed", "brief", "submitter")
"""Fields of administrative requests that nodes send each other, and the control API does not take."""
