"""Events of requests, notifies and streams. Their parts call these only while a trace is on."""

from typing import Final, Literal, NamedTuple

from dep2p.errors import Dep2pError, NoHandlerError, OverloadedError, WireError
from dep2p.node.messaging.message_stream import MessageStream, last_item_of, was_reset_here
from dep2p.node.realm.links.loss import short_reason
from dep2p.node.tracing.event_log import TraceLog
from dep2p.traces import schema
from dep2p.traces.schema import SCHEMA_VERSION as V
from dep2p.types import PeerId
lazy from dep2p.protocols.messaging.file_transfer import FileVerdictCode, refusal_in

_OWN_PREFIX: Final = "$dep2p/"
_POLL_BYTES_MAX: Final = 4_096


def outcome_of(error: BaseException, *, is_one_try: bool = False, is_to_all: bool = False) -> str:
    """The name of an outcome: the wire's name of an error, else its class. The options are those of `MessageCall`."""
    if is_one_try and isinstance(error, OverloadedError):
        return schema.DECLINED
    if is_to_all and isinstance(error, NoHandlerError):
        return schema.NOT_OFFERED
    if isinstance(error, WireError):
        return error.code.name.lower()
    return type(error).__name__ if isinstance(error, Dep2pError) else "cancelled"


class TracedCall(NamedTuple):
    """A request or notify, as its events name it."""

    peer: PeerId
    name: str
    side: Literal["in", "out"]
    """``out`` at the caller, ``in`` at the handler."""
    size_bytes: int


def trace_request(log: TraceLog, call: TracedCall, outcome: str, took_s: float, reply_bytes: int | None) -> None:
    """A request ended, with an answer of this many bytes or none."""
    peer, name, side, size = call
    t, took_us = log.t_us(), round(took_s * 1e6)
    event = schema.RequestEvent(V, log.node, 0, t, peer, name, side, outcome, took_us, size, reply_bytes)
    if name.startswith(_OWN_PREFIX) and outcome == "ok" and size + (reply_bytes or 0) <= _POLL_BYTES_MAX:
        log.put_poll(event, (call, reply_bytes))
    else:
        log.put(event)


def trace_notify(log: TraceLog, call: TracedCall, outcome: str) -> None:
    """A notify was sent, handled or dropped."""
    peer, name, side, size = call
    log.put(schema.NotifyEvent(V, log.node, 0, log.t_us(), peer, name, side, outcome, size))


def trace_stream(
    log: TraceLog,
    peer: PeerId,
    name: str,
    side: str,
    ended: MessageStream | None,
    took_s: float,
    *,
    is_one_try: bool = False,
) -> None:
    """An app's stream was opened, or has ``ended`` after this duration."""
    if ended is None:
        log.put(schema.StreamEvent(V, log.node, 0, log.t_us(), peer, name, side, "open"))
        return
    error = ended.error
    state, reason = ("closed", None) if error is None else ("reset", short_reason(error)[:200])
    outcome = (
        "ok" if error is None else "cancelled" if was_reset_here(ended) else outcome_of(error, is_one_try=is_one_try)
    )
    if (item := last_item_of(ended)) and (refusal := refusal_in(item)) is not None:
        outcome = schema.DECLINED if refusal is FileVerdictCode.BUSY else refusal.value
    sums = round(took_s * 1e6), ended.bytes_in, ended.bytes_out
    log.put(schema.StreamEvent(V, log.node, 0, log.t_us(), peer, name, side, state, *sums, reason, outcome=outcome))


def trace_unopened_stream(log: TraceLog, peer: PeerId, name: str, outcome: str) -> None:
    """A stream could not be opened, since no peer was reached."""
    log.put(schema.StreamEvent(V, log.node, 0, log.t_us(), peer, name, "out", "reset", outcome=outcome))
