"""Logins to the web dashboard in the control API. Pure."""

from dep2p.control.calls import Call
from dep2p.control.reply import Reply


class OpenDashboard(Call, frozen=True, kw_only=True):
    """POST /v1/dashboard/logins."""

    read_only: bool = False
    """Whether the login changes nothing and reads no payloads."""


class DashboardLink(Reply, frozen=True, kw_only=True):
    """POST /v1/dashboard/logins: a link that logs one browser in, once."""

    url: str
    valid_s: float
    """Seconds within which a browser must open it."""
    read_only: bool


class DashboardClosed(Reply, frozen=True, kw_only=True):
    """DELETE /v1/dashboard/logins."""

    logins: int
    """Logins that were ended."""
