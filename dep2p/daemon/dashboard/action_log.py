"""Logs what a browser did: the call, what it acted on, and its outcome. It never logs a payload or an invite."""

import logging
from collections.abc import Mapping
from typing import Final

import msgspec

from dep2p.daemon.asgi import ASGIApp, HttpRequest, Message, Receive, Scope, Send

_logger = logging.getLogger("dep2p.daemon.dashboard")

_SUBJECT: Final = (
    "realm", "peer", "name", "durable", "channel", "all_channels", "id", "ids", "all", "failed", "role", "member",
    "client_id", "login", "retain",
)  # fmt: skip
_OUTCOME: Final = ("code", "id", "messages", "dropped", "may_arrive", "replayed", "epoch", "lost")
_TEXT_CHARS_MAX: Final = 1_000


async def call_and_log(api: ASGIApp, scope: Scope, receive: Receive, send: Send, *, login: str, call: str) -> None:
    """Pass a call to the control API, and log it, also if it is cancelled."""
    asked, answered, status = bytearray(), bytearray(), 0

    async def receive_noting() -> Message:
        message = await receive()
        asked.extend(message.get("body", b""))
        return message

    async def send_noting(message: Message) -> None:
        nonlocal status
        status = message.get("status", status)
        answered.extend(message.get("body", b""))
        await send(message)

    try:
        await api(scope, receive_noting, send_noting)
    finally:
        subject = _chosen({**dict(HttpRequest(scope, receive).query()), **_fields(asked)}, _SUBJECT)
        # The `messages` of a search are payloads, where those of an action are a count.
        answer = {name: value for name, value in _fields(answered).items() if not isinstance(value, list)}
        outcome = f"{status} {_chosen(answer, _OUTCOME)}".strip() if status else "unknown"
        fields = {"login": login, "call": call[:200], "subject": subject, "outcome": outcome}
        _logger.info("a call from the dashboard", extra=fields)


def _fields(body: bytearray) -> dict[str, object]:
    try:
        return msgspec.json.decode(body, type=dict[str, object])
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:  # no body, or one that the API refuses
        return {}


def _chosen(fields: Mapping[str, object], names: tuple[str, ...]) -> str:
    return " ".join(f"{name}={fields[name]!r}" for name in names if fields.get(name) is not None)[:_TEXT_CHARS_MAX]
