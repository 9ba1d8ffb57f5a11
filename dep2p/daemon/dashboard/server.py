"""The dashboard's listener. Until it is needed there is no port, and neither gate nor pages are loaded."""

import logging
from collections import Counter
from typing import Final

import trio

from dep2p.base.seams import threads
from dep2p.config.loader import Config
from dep2p.control.dashboard import DashboardLink
from dep2p.daemon.asgi import ASGIApp
from dep2p.daemon.dashboard.logins import LINK_TTL_S, DashboardLogins
from dep2p.daemon.http.listeners import open_dashboard
from dep2p.daemon.http.server import HttpServer
from dep2p.daemon.problems import Problem
lazy from dep2p.daemon.dashboard.gate import DashboardGate, read_static_files

_logger = logging.getLogger("dep2p.daemon.dashboard")
_LOOPBACK: Final = "127.0.0.1"


class DashboardServer:
    """Serves the dashboard in ``nursery``. ``server`` is its own, so that browsers take no connections of programs."""

    def __init__(
        self,
        config: Config,
        peer_id: str,
        api: ASGIApp,
        server: HttpServer,
        nursery: trio.Nursery,
        counts: Counter[str],
    ) -> None:
        self._config = config.dashboard
        self._peer_id = peer_id
        self._api = api
        self._server = server
        self._nursery = nursery
        self._counts = counts
        self._logins = DashboardLogins(config.data_dir / "dashboard.json", config.dashboard.login_ttl_s)
        self._opening = trio.Lock()
        self._url = ""

    async def start(self) -> None:
        """Listen now if the port is fixed, or a login lasts. Raises :class:`Problem` D3005 for a fixed port in use."""
        await self._logins.load()
        if self._config.listen != "auto" or len(self._logins):
            await self._listen()

    async def link(self, *, read_only: bool) -> DashboardLink:
        """Return a link for one browser. The token is in the fragment, which reaches no log of a proxy."""
        await self._listen()
        token = self._logins.new_link(read_only=read_only)
        return DashboardLink(url=f"{self._url}#/login?token={token}", valid_s=LINK_TTL_S, read_only=read_only)

    async def close(self) -> int:
        """End all logins and links; return the number of logins."""
        return await self._logins.end_all()

    async def _listen(self) -> None:
        async with self._opening:
            if self._url:
                return
            files = await threads.run_sync(read_static_files)
            listener = await self._open()
            host, self._logins.port = listener.socket.getsockname()[:2]
            own = f"http://{f'[{host}]' if ':' in host else host}:{self._logins.port}"
            self._url = (self._config.url or own).rstrip("/") + "/"
            gate = DashboardGate(self._api, self._logins, self._config, files, self._counts, self._peer_id[-8:])
            self._nursery.start_soon(self._server.serve, gate, [listener])
            _logger.info("the dashboard is listening", extra={"address": own})

    async def _open(self) -> trio.SocketListener:
        is_auto = self._config.listen == "auto"
        try:
            return open_dashboard(f"{_LOOPBACK}:{self._logins.port}" if is_auto else self._config.listen)
        except Problem as problem:
            # Open pages have sent their secrets to the program that has the port now.
            _logger.warning("the dashboard's port is in use: its logins are revoked", extra={"reason": str(problem)})
            await self._logins.end_all()
            if not is_auto:
                raise
        return open_dashboard(f"{_LOOPBACK}:0")
