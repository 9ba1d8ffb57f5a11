"""Lets web pages of the allowed origins call the control API (CORS). They need a token, like any other program."""

from collections.abc import Iterable
from typing import Final

from dep2p.daemon.asgi import ASGIApp, HttpRequest, Message, Receive, Scope, Send
from dep2p.daemon.problems import Problem, problem_response
from dep2p.daemon.tokens import SECRET_PREFIX

_TOKEN_FIELD: Final = b"access_token="
_PREFLIGHT: Final = (
    (b"access-control-allow-methods", b"GET, POST, PUT, PATCH, DELETE"),
    (b"access-control-allow-headers", b"authorization, content-type, last-event-id"),
    (b"access-control-allow-private-network", b"true"),
    (b"access-control-max-age", b"600"),
)


class AllowedOrigins:
    """Wraps an app outside of its token check, because a browser's preflight request has no token."""

    def __init__(self, app: ASGIApp, origins: Iterable[str]) -> None:
        self._app = app
        self._origins = {each.lower().rstrip("/") for each in origins}

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        origin = HttpRequest(scope, receive).headers.get("origin")
        if origin is not None and origin in self._origins:
            send = _readable_by(origin, send)
            if scope["method"] == "OPTIONS":
                await send({"type": "http.response.start", "status": 204, "headers": _PREFLIGHT})
                await send({"type": "http.response.body"})
                return
        app = self._app
        try:
            self._move_token(scope, origin)
        except Problem as problem:
            app = problem_response(problem)
        await app(scope, receive, send)

    def _move_token(self, scope: Scope, origin: str | None) -> None:
        """Turn ``access_token`` in the query (RFC 6750) into a header, which an EventSource cannot set."""
        fields: list[bytes] = scope["query_string"].split(b"&")
        tokens = [each.removeprefix(_TOKEN_FIELD) for each in fields if each.startswith(_TOKEN_FIELD)]
        if not tokens:
            return
        if origin is not None and origin not in self._origins:
            raise Problem("D1008", f"the origin {origin[:200]!r} is not in control.origins")
        if not all(each.startswith(SECRET_PREFIX.encode()) for each in tokens):
            raise Problem("D1008", "access_token takes only a token from `dep2p token create`, since URLs get logged")
        scope["query_string"] = b"&".join(each for each in fields if not each.startswith(_TOKEN_FIELD))
        scope["headers"] = [*scope["headers"], *((b"authorization", b"Bearer " + each) for each in tokens)]


def _readable_by(origin: str, send: Send) -> Send:
    allowing = ((b"access-control-allow-origin", origin.encode("latin-1")), (b"vary", b"origin"))

    async def send_allowed(message: Message) -> None:
        if message["type"] == "http.response.start":
            message = {**message, "headers": [*message.get("headers", ()), *allowing]}
        await send(message)

    return send_allowed
