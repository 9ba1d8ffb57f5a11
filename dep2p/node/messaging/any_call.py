"""A call to any member of a service, and the ways in which one try of it can fail."""

from collections.abc import Mapping
from typing import Final

from msgspec import Struct

from dep2p.errors import (
    Dep2pError,
    NoHandlerError,
    NotMemberError,
    OverloadedError,
    PeerNotFoundError,
    ProtocolNotSupportedError,
    RateLimitedError,
    RequestTimeoutError,
    StreamClosedError,
)
from dep2p.protocols.realm.statement import ServiceOffer
from dep2p.protocols.services.choice import Failure

TRIES_MAX: Final = 16
"""The most members that a request tries in one round. This bounds the cost of false offers."""
SURELY_NOT_RUN: Final[tuple[Failure, ...]] = ("absent", "unreachable", "busy")
"""Failures that prove no handler ran, so any request can be retried at another member."""


def failure_of(error: Dep2pError) -> Failure | None:
    """Return how a try failed; None for what another member would answer, too.

    A request that was sent may have run when its link ended, also when the link ended with the membership.
    """
    match error:
        case NoHandlerError() | ProtocolNotSupportedError():
            return "absent"
        case OverloadedError() | RateLimitedError():
            return "busy"
        case NotMemberError():
            return "absent" if error.is_unsent else "lost"
        case PeerNotFoundError():
            return "unreachable"
        case _ if error.is_unsent:
            return "unreachable"
        case RequestTimeoutError():
            return "silent"
        case StreamClosedError():
            return "lost"
        case _:
            return None


class AnyCall(Struct, frozen=True):
    """A request or a stream to any member."""

    name: str
    body: bytes
    timeout_s: float
    idempotent: bool = False
    headers: Mapping[str, object] | None = None
    group: str | None = None
    version: str | None = None
    schema: str | None = None
    wait: bool = True
    """Whether to wait while no member offers the service."""

    def fits(self, offer: ServiceOffer) -> bool:
        """Whether a member's offer is what the caller wants."""
        return (
            (self.group is None or offer.group == self.group)
            and (self.version is None or offer.version == self.version)
            and (self.schema is None or offer.schema == self.schema)
        )

    def described(self) -> str:
        """Return the service that is wanted, for errors."""
        wanted = [("group", self.group), ("version", self.version), ("schema", self.schema)]
        said = [f"{what} {value!r}" for what, value in wanted if value is not None]
        return f"{self.name!r}" + (f" with {', '.join(said)}" if said else "")
