"""The clients of a daemon's MQTT listener, and its links to other sites."""

from dep2p.control.calls import Call
from dep2p.control.reply import Reply
from dep2p.types import PeerId

_FILTERS_SHOWN = 3


class MqttClientSummary(Reply, frozen=True, kw_only=True):
    """One MQTT session."""

    client_id: str
    connected: bool
    address: str
    """The client's HOST:PORT; empty without a connection."""
    version: str
    """One of "3.1", "3.1.1" and "5"; empty without a connection."""
    token: str
    """The name of its token, or ``user:NAME`` for another login; empty without one."""
    persistent: bool
    expires_at_s: float | None
    """The Unix time at which a disconnected session ends."""
    subscriptions: tuple[str, ...]
    backlog: int
    """Messages of QoS 1 and 2 that the client has not acknowledged."""
    backlog_bytes: int
    in_flight: int
    dropped: int
    """Messages dropped for this client since the daemon started."""


class MqttSiteSummary(Reply, frozen=True, kw_only=True):
    """Another member with an MQTT listener."""

    peer: PeerId
    reachable: bool
    subscriptions: tuple[str, ...]
    """The native names and patterns that cover its clients' filters."""
    backlog: int
    """Messages that it has not acknowledged."""
    backlog_bytes: int
    dropped: int


class MqttSummary(Reply, frozen=True, kw_only=True):
    """The MQTT listener in numbers."""

    addresses: dict[str, str]
    """Each HOST:PORT, by its key in [mqtt]."""
    problem: str
    """Why clients are refused; empty while they are served."""
    connections: int
    sessions: int
    backlog: int
    """Messages that wait for this daemon's clients."""
    sites_backlog: int
    """Messages that wait for other sites."""


class MqttClientList(Reply, frozen=True, kw_only=True):
    """The sessions of a daemon's MQTT listener, and the other sites."""

    listener: MqttSummary | None
    """None if the listener is off."""
    clients: tuple[MqttClientSummary, ...]
    sites: tuple[MqttSiteSummary, ...]


class EndMqttSession(Call, frozen=True, kw_only=True):
    """End one session of this daemon."""

    client_id: str
    login: str | None = None
    """The session's ``token``; needed only if several sessions have the client id."""


class MqttSessionEnded(Reply, frozen=True, kw_only=True):
    """A session that was ended."""

    client_id: str
    login: str
    lost: int
    """The messages that were waiting for it, and that no other worker has taken."""


def filters_text(filters: tuple[str, ...]) -> str:
    """Return the first filters for a table's cell; a client can have thousands."""
    more = len(filters) - _FILTERS_SHOWN
    return ", ".join(filters[:_FILTERS_SHOWN]) + (f" and {more} more" if more > 0 else "")
