"""The calls with which an operator administers a daemon."""

from collections.abc import Sequence
from urllib.parse import quote

from dep2p.base.arguments import checks_arguments
from dep2p.calls.mqtt_hint import warn_of_filters_in_rights
from dep2p.client.transport import LOOK_TIMEOUT_S, Transport
from dep2p.control.encoding import fields_of
from dep2p.control.monitor import MonitorQuery, MonitorView
from dep2p.control.mqtt import MqttClientList
from dep2p.control.replies import Configuration, DrainState, LimitsSummary, ShutdownState
from dep2p.control.rights import CreatedToken, CreateToken, TokenList, TokenSummary
lazy from dep2p.control.dashboard import DashboardClosed, DashboardLink, OpenDashboard


@checks_arguments
class ClientAdmin:
    """Administers the daemon: ``client.admin``. These calls concern the whole daemon and every program that uses it."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport

    async def drain(self) -> None:
        """Make the whole daemon refuse new work, from all its programs and peers, until it is restarted. Returns when
        the calls in flight have finished, or after ``drain_timeout_s`` at the latest.

        To end only this program's work, leave the client's block instead.
        """
        await self._transport.ask("POST", "/v1/drain", DrainState, timeout_s=600.0)

    async def shutdown(self) -> None:
        """Tell the daemon to drain and stop; returns without waiting for it to stop."""
        await self._transport.ask("POST", "/v1/shutdown", ShutdownState)

    async def config(self) -> Configuration:
        """The configuration in effect, and where each value comes from."""
        return await self._transport.ask("GET", "/v1/config", Configuration, timeout_s=LOOK_TIMEOUT_S)

    async def bounds(self) -> LimitsSummary:
        """Every limit of the node and of the control API, by name."""
        return await self._transport.ask("GET", "/v1/limits", LimitsSummary, timeout_s=LOOK_TIMEOUT_S)

    async def metrics(self) -> str:
        """The metrics in Prometheus' text format."""
        return (await self._transport.raw("GET", "/metrics", timeout_s=LOOK_TIMEOUT_S))[1].decode("utf-8")

    async def monitor(self, query: MonitorQuery | None = None) -> MonitorView:
        """Return what the dashboard shows: rates, what needs attention, and the page of a table that ``query`` names.

        The first call starts the daemon's monitor; rates are None until a call at least a second later.

        Raises ControlError D1005 for an unknown table or column, QueueNotFoundError for an unknown subject.
        """
        params = {
            name: "1" if value is True else str(value) for name, value in fields_of(query or MonitorQuery()).items()
        }
        return await self._transport.ask("GET", "/v1/monitor", MonitorView, params=params)

    async def mqtt_clients(self) -> MqttClientList:
        """List the daemon's MQTT sessions, and the other members that have a listener, with their backlogs."""
        return await self._transport.ask("GET", "/v1/mqtt/clients", MqttClientList)

    async def dashboard_link(self, *, read_only: bool = False) -> "DashboardLink":
        """Return a link that logs one browser in to the web dashboard, once, within five minutes.

        With ``read_only`` the login cannot change anything or read payloads. Raises ControlError D6020 when the
        dashboard is switched off.
        """
        return await self._transport.ask(
            "POST", "/v1/dashboard/logins", DashboardLink, OpenDashboard(read_only=read_only)
        )

    async def dashboard_logout(self) -> int:
        """End the logins of all browsers, and all unused links; return the number of logins."""
        return (await self._transport.ask("DELETE", "/v1/dashboard/logins", DashboardClosed)).logins

    async def create_token(
        self, name: str, rights: Sequence[str], *, expires_s: float | None = None, member: str | None = None
    ) -> CreatedToken:
        """Issue a token with ``rights``, such as ``["publish:sensors.>", "observe"]``, for ``expires_s`` seconds or
        until it is revoked. Another program passes its ``secret`` as the ``token`` of `Client.open`. With ``member``, a
        peer id or a name, the token also expires when a realm removes that member.

        Raises ControlError D1005 for a malformed name or right, and D4042 when the name is taken; AccessDeniedError
        unless this client is the owner's.
        """
        warn_of_filters_in_rights(rights)
        call = CreateToken(name=name, rights=tuple(rights), expires_s=expires_s, member=member)
        return await self._transport.ask("POST", "/v1/tokens", CreatedToken, call)

    async def tokens(self) -> list[TokenSummary]:
        """List the issued tokens, the oldest first. Raises AccessDeniedError unless this client is the owner's."""
        return list((await self._transport.ask("GET", "/v1/tokens", TokenList)).tokens)

    async def revoke_token(self, name: str) -> TokenSummary:
        """Revoke a token now, and end its subscriptions, handlers and consumers; return its last state.

        Raises ControlError D4041 for an unknown name; AccessDeniedError unless this client is the owner's.
        """
        return await self._transport.ask("DELETE", f"/v1/tokens/{quote(name, safe='')}", TokenSummary)
