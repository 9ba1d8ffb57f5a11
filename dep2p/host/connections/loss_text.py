"""What a user is told about a lost connection. Events and traces keep the short reason, which programs compare."""

from typing import Final

from dep2p.host.interface import LIVENESS_LOST
from dep2p.host.own_network import OwnRoute
from dep2p.types import PeerId

SILENT_SINCE_CHANGE: Final = "it has been silent since the network changed"
NO_PROBE_ANSWER: Final = "no answer to a liveness probe"
REPLACED: Final = "it is silent, and there is a newer connection to the peer"


def loss_cause(reason: str, *, is_broken: bool, relay: PeerId | None, route: OwnRoute | None) -> str | None:
    """Return what is known of the cause; None if ``reason`` says it already, or is not about a lost connection.

    ``is_broken``: the transport has ended without a goodbye. A relayed connection inherits the reason of its carrier,
    in which "the peer" is the relay.
    """
    is_silent = reason.endswith((LIVENESS_LOST, NO_PROBE_ANSWER))
    _, is_changed, change = reason.partition(SILENT_SINCE_CHANGE)
    if not (is_silent or is_changed or is_broken or reason.endswith(REPLACED)):
        return None
    if route is not None and (source := route.source_now()) != route.source:
        if source is None:
            return f"this machine has lost its network (its address was {route.source})"
        return f"this machine's address has changed from {route.source} to {source}"
    if is_changed:
        return f"nothing has come since this machine's network changed{change}"
    who = "the peer" if relay is None else f"the peer or its relay {relay}"
    if is_silent:
        return f"nothing answers any more: the network in between is down, or {who} is off, asleep or frozen"
    if reason.endswith(REPLACED):
        return f"it fell silent, and a new one has replaced it: {who} has restarted, or the path has changed"
    detail = "" if "the peer" in reason else f" ({reason})"
    if relay is not None:
        return f"the relay {relay} no longer carries it: the relay has stopped, or has lost the peer{detail}"
    return f"it ended without a goodbye: the peer's process has ended, or the peer or a router has dropped it{detail}"
