"""The dashboard's ASGI app: static files for any local browser, and chosen calls of the control API for a login."""

import re
from collections import Counter
from collections.abc import Iterable
from http.cookies import SimpleCookie
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

import msgspec

from dep2p.config.dashboard import DashboardConfig
from dep2p.daemon.asgi import (
    HIDES_PAYLOADS,
    SUMS_SHARDS,
    ASGIApp,
    HttpRequest,
    HttpResponse,
    Message,
    Receive,
    Scope,
    Send,
)
from dep2p.daemon.dashboard.action_log import call_and_log
from dep2p.daemon.dashboard.logins import DashboardLogins
from dep2p.daemon.http.host_header import is_loopback_host
from dep2p.daemon.problems import Problem, json_response, problem_of, problem_response

KEY_HEADER: Final = "x-dep2p-key"
_QUEUE: Final = "/v1/queues/{queue}"
_CHANNEL: Final = _QUEUE + "/channels/{channel}"
READ_ONLY_ROUTES: Final = (
    "GET /v1/status",
    "GET /v1/queue-hosts",
    "GET /v1/monitor",
    "GET /v1/monitor/events",
    f"GET {_QUEUE}",
    f"GET {_QUEUE}/stats",
    f"GET {_CHANNEL}/consumers",
)
"""The calls of any login: they change nothing, and carry neither payloads nor secrets."""
OPERATOR_ROUTES: Final = (
    "POST /v1/netcheck",
    "POST /v1/peers/{peer}/ping",
    "DELETE /v1/peers/{peer}",
    *(f"POST /v1/realms/{{realm}}/{part}" for part in ("invite", "invites", "removals", "epochs", "certificates")),
    "DELETE /v1/realms/{realm}/invites/{invite}",
    "GET /v1/realms/{realm}/members/{peer}/holdings",
    "POST /v1/requests",
    "POST /v1/services/{name}/requests",
    "POST /v1/deliveries",
    "POST /v1/topics/{topic}/messages",
    "GET /v1/monitor/live-topics",
    "GET /v1/monitor/values",
    "POST /v1/mqtt/end-session",
    "GET /v1/monitor/topics/{topic}/samples",
    "GET /v1/monitor/messages/{message}/spread",
    *(f"POST /v1/outbox/{verb}" for verb in ("flush", "drop", "replay")),
    "POST /v1/queues",
    f"DELETE {_QUEUE}",
    f"GET {_QUEUE}/hosts",
    f"GET {_QUEUE}/messages",
    *(f"POST {_QUEUE}/{verb}" for verb in ("messages", "browse", "pause", "resume", "empty")),
    f"POST {_QUEUE}/job-batches/{{batch}}/cancel-any",
    f"GET {_QUEUE}/durables/set-aside",
    *(f"POST {_QUEUE}/durables/{verb}" for verb in ("retry", "drop")),
    f"GET {_CHANNEL}/dead-letters",
    *(f"POST {_CHANNEL}/dead-letters/{verb}" for verb in ("replay", "delete")),
)
"""The further calls of a login that is not read-only. A route that neither list names is closed to browsers."""

_HEADERS: Final = [
    # Peers choose much of the text on the pages. Trusted Types make the browser refuse to parse any text as HTML.
    (
        b"content-security-policy",
        b"default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; "
        b"base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
        b"require-trusted-types-for 'script'; trusted-types 'none'",
    ),
    (b"x-content-type-options", b"nosniff"),
    (b"referrer-policy", b"same-origin"),
    (b"cross-origin-opener-policy", b"same-origin"),
    (b"cross-origin-resource-policy", b"same-origin"),
    (b"cache-control", b"no-store"),
]
_MEDIA_TYPES: Final = {".html": "text/html", ".js": "text/javascript", ".css": "text/css", ".svg": "image/svg+xml"}
STATIC: Final = Path(__file__).with_name("static")


def read_static_files() -> dict[str, tuple[bytes, str]]:
    """Return content and media type by path. Requests choose among these, and never name a file of the disk."""
    files = {
        f"/{path.relative_to(STATIC).as_posix()}": (path.read_bytes(), _MEDIA_TYPES[path.suffix])
        for path in STATIC.rglob("*")
        if path.suffix in _MEDIA_TYPES
    }
    return {"/": files["/index.html"], **files}


def _pattern(routes: Iterable[str]) -> re.Pattern[str]:
    return re.compile("|".join(re.sub(r"\{\w+\}", "[^/]+", route) for route in routes))


_READ_ONLY: Final = _pattern(READ_ONLY_ROUTES)
_OPERATOR: Final = _pattern((*READ_ONLY_ROUTES, *OPERATOR_ROUTES))


class DashboardGate:
    """Stands between browsers and ``api``, which obeys every call that reaches it."""

    def __init__(
        self,
        api: ASGIApp,
        logins: DashboardLogins,
        config: DashboardConfig,
        files: dict[str, tuple[bytes, str]],
        counts: Counter[str],
        node_name: str,
    ) -> None:
        self._api = api
        self._logins = logins
        self._ttl_s = config.login_ttl_s
        self._files = files
        self._counts = counts
        self._cookie = f"dep2p_{node_name}"  # the daemons of a machine share its cookies
        url = urlsplit(config.url)
        self._proxy_host = url.netloc.removesuffix(":443")
        self._prefix = url.path.rstrip("/")

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        head: dict[bytes, bytes] | None = None

        async def send_guarded(message: Message) -> None:
            nonlocal head
            if message["type"] == "http.response.start":
                head = dict(message["headers"])
                own = [header for header in message["headers"] if header[0] != b"cache-control"]
                message = {**message, "headers": [*own, *_HEADERS]}
            await send(message)

        try:
            await self._answer(HttpRequest(scope, receive), receive, send_guarded)
        except Problem as problem:
            self._counts[f"dashboard_refused_{problem.code}"] += 1
            if head is None:
                await problem_response(problem)(scope, receive, send_guarded)
            elif head.get(b"content-type") == b"text/event-stream":  # the login has ended during a feed
                last = b"data: %b\n\n" % msgspec.json.encode({"error": problem_of(problem)})
                await send({"type": "http.response.body", "body": last})

    async def _answer(self, request: HttpRequest, receive: Receive, send: Send) -> None:
        scope, method = request.scope, request.method
        self._check_host(request)
        path: str = scope["raw_path"].decode("ascii")  # the control API routes by the raw path too
        if self._prefix and path.startswith(f"{self._prefix}/"):
            path = path.removeprefix(self._prefix)
        if method in ("GET", "HEAD") and path in self._files:
            content, media_type = self._files[path]
            await HttpResponse(content, media_type)(scope, receive, send)
            return
        self._check_origin(request)
        key, call = request.headers.get(KEY_HEADER, ""), f"{method} {path}"
        if call == "POST /login":
            await (await self._log_in(request, key))(scope, receive, send)
            return
        login = self._logins.find(request.cookie(self._cookie), key)
        if call == "DELETE /login":
            await self._logins.end(login)
            await json_response({})(scope, receive, send)
            return
        if not (_READ_ONLY if login.read_only else _OPERATOR).fullmatch(call):
            raise Problem("D6022", "this login is read-only" if login.read_only else "the dashboard has no such call")
        if login.read_only and {"log", "settings"} & {value for name, value in request.query() if name == "table"}:
            raise Problem("D6022", "a read-only login cannot see the log or the configuration")
        # A reverse proxy may ask for a password of its own, which is no token of the control API.
        headers = [header for header in scope["headers"] if header[0] != b"authorization"]
        wishes = {HIDES_PAYLOADS: login.read_only, SUMS_SHARDS: True}
        passed = {**scope, "raw_path": path.encode("ascii"), "headers": headers, **wishes}
        with self._logins.while_valid(login):
            if method == "GET":
                await self._api(passed, receive, send)
            else:
                await call_and_log(self._api, passed, receive, send, login=login.digest[:8], call=call)

    def _check_host(self, request: HttpRequest) -> None:
        """Refuse a site whose name resolves to this machine (DNS rebinding)."""
        host = request.headers.get("host", "").lower()
        if not host or not (is_loopback_host(host) or host.removesuffix(":443") == self._proxy_host):
            raise Problem("D6023", "the Host of the request is neither this machine nor that of [dashboard] url")

    def _check_origin(self, request: HttpRequest) -> None:
        """Refuse what a page of another origin made a browser send, also of another port of this machine."""
        origin, host = request.headers.get("origin"), request.headers["host"]
        is_own = origin is None or self._is_proxied(request) or (origin == f"http://{host}" and is_loopback_host(host))
        if not is_own or request.headers.get("sec-fetch-site", "same-origin") not in ("same-origin", "none"):
            raise Problem("D6023", "a page of another origin made this request")

    def _is_proxied(self, request: HttpRequest) -> bool:
        return bool(self._proxy_host) and request.headers.get("origin") == f"https://{self._proxy_host}"

    async def _log_in(self, request: HttpRequest, token: str) -> HttpResponse:
        login, cookie, key = await self._logins.redeem(token)
        response, is_proxied = json_response({"key": key, "read_only": login.read_only}), self._is_proxied(request)
        path = f"{self._prefix}/" if is_proxied else "/"
        cookies = SimpleCookie({self._cookie: cookie})
        morsel = cookies[self._cookie]
        morsel.update({"max-age": str(int(self._ttl_s)), "path": path, "samesite": "strict"})
        morsel["httponly"], morsel["secure"] = True, is_proxied
        response.headers["set-cookie"] = morsel.OutputString()
        return response
