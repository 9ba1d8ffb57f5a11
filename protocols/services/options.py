"""Options of services, as keyword arguments of the node and of its client. Pure."""

from collections.abc import Mapping
from typing import TypedDict


class ServiceOptions(TypedDict, total=False):
    """The options that make a program's handler a service, as keyword arguments."""

    group: str
    """The programs that share the requests."""
    version: str
    """At most 32 bytes."""
    schema: str
    """Identifies the format of requests and responses, for example by a hash; at most 128 bytes."""
    metadata: Mapping[str, str]
    """Shown by ``service_info``: at most 16 entries and 2,048 bytes."""


class AnyOptions(TypedDict, total=False):
    """The options of a request to any member, as keyword arguments."""

    timeout_s: float | None
    """Seconds for all attempts together; None (the default) for 30."""
    idempotent: bool
    """Whether the request may be handled more than once."""
    headers: Mapping[str, object] | None
    """The app's headers, for the handler."""
    wait: bool
    """Whether to wait for a member to offer the service (the default). False raises ServiceNotFoundError at once."""
    group: str | None
    """Ask only members that offer the service in this group."""
    version: str | None
    """Ask only members that offer exactly this version."""
    schema: str | None
    """Ask only members that offer exactly this schema."""


class StreamOptions(TypedDict, total=False):
    """The timeouts of one stream, as its opener gave them."""

    idle_timeout_s: float | None
    open_timeout_s: float | None


class AnyStreamOptions(TypedDict, total=False):
    """The options of a stream to any member, as keyword arguments. A timeout of ``math.inf`` is no limit."""

    idle_timeout_s: float | None
    """Seconds that either side waits for an item while nothing moves. None (the default) leaves that to each node's
    limits: 10 for the first item, and 60 for later ones."""
    open_timeout_s: float | None
    """Seconds to wait for a free handler. None (the default) for 30, or for ``idle_timeout_s`` if that is longer."""
    idempotent: bool
    """Whether to try another member when one is lost during the opening, although its handler may have begun."""
    headers: Mapping[str, object] | None
    """The app's headers, for the handler."""
    wait: bool
    """Whether to wait for a member to offer the service (the default). False raises ServiceNotFoundError at once."""
    group: str | None
    """Use only members that offer the service in this group."""
    version: str | None
    """Use only members that offer exactly this version."""
    schema: str | None
    """Use only members that offer exactly this schema."""
