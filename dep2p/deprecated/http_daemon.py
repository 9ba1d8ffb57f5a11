"""A link to a daemon of release 0.2.0, which has none: threads turn each call into an exchange of HTTP.

A daemon runs its old code until it restarts, so an upgraded program or command must still reach it. This is as slow as
the client of 0.2.0 was.
"""

import base64
import contextlib
import json
import socket
import threading
from collections.abc import Callable, Mapping, Sequence
from http.client import HTTPException, HTTPResponse
from queue import SimpleQueue
from typing import Any, Final
from urllib.parse import quote, urlencode

from msgspec import msgpack, to_builtins

from dep2p.api.control.link import AnyOp, BatchOutcome, Op, PublishBatchOp, PublishOp, RouteAnswer, RouteOp
from dep2p.client.link.address import DaemonAddress, connect_blocking
from dep2p.client.link.diagnosis import is_proxy_outage
from dep2p.errors import Dep2pError
from dep2p.protocols.control_link.opening import HEARTBEAT_ID, PIECE_BYTES_MAX, Header, Welcome, request_head
from dep2p.protocols.wire.frame import FINAL, FrameDecoder, FrameType, encode_frame

_Fields = dict[str, Any]
_ROUTES: Final[dict[str, tuple[str, Callable[[_Fields], object]]]] = {
    "request": ("/v1/requests", lambda reply: base64.b64decode(reply["data"])),
    "request_any": ("/v1/services/{name}/requests", lambda reply: reply | {"data": base64.b64decode(reply["data"])}),
    "notify": ("/v1/notifies", lambda _reply: None),
    "send": ("/v1/deliveries", lambda reply: reply),
    "reply": ("/v1/replies/{id}", lambda _reply: None),
    "publish": ("/v1/topics/{topic}/messages", lambda reply: reply | {"id": bytes.fromhex(reply["id"])}),
    "queue_publish": ("/v1/queues/{queue}/messages", lambda reply: reply),
}
"""The route of each operation, and its reply from the route's."""
_WELCOME: Final = Welcome(
    version="0.2.0",
    features=("route", "publish_batch", *_ROUTES),
    calls_max=200,  # each takes one of the daemon's 256 connections
    calls_bytes_max=2**30,
    frame_bytes_max=2**29,
    message_bytes_max=2**29,
    window_bytes=PIECE_BYTES_MAX,
)


def bridge_to(address: DaemonAddress, headers: Sequence[Header]) -> DaemonAddress:
    """Return the address of a new link to this daemon, which lasts until its client closes it."""
    ours, theirs = socket.socketpair()
    threading.Thread(target=_Bridge(ours, address, headers).serve, name="dep2p-old-daemon", daemon=True).start()
    return DaemonAddress(None, connected=theirs)


class _RefusedError(Exception):
    """The daemon has answered with a problem."""

    def __init__(self, problem: object) -> None:
        self.problem = problem


class _Call:
    def __init__(self) -> None:
        self.connection: socket.socket | None = None
        self.is_cancelled = False
        self.pieces: SimpleQueue[bytes] = SimpleQueue()
        """The body from the client; b"" ends it."""
        self.credits: SimpleQueue[int] = SimpleQueue()

    def cancel(self) -> None:
        self.is_cancelled = True
        self.pieces.put(b"")
        self.credits.put(1)
        if (connection := self.connection) is not None:
            with contextlib.suppress(OSError):
                socket.socket.shutdown(connection, socket.SHUT_RDWR)  # below TLS, which another thread may be reading


class _Bridge:
    def __init__(self, link: socket.socket, address: DaemonAddress, headers: Sequence[Header]) -> None:
        self._link = link
        self._address = address
        self._headers = headers
        self._writing = threading.Lock()
        self._calls: dict[int, _Call] = {}

    def serve(self) -> None:
        decoder, head = FrameDecoder(_WELCOME.frame_bytes_max), b""
        with self._link, contextlib.suppress(OSError):
            while not head.endswith(b"\r\n\r\n") and (data := self._link.recv(PIECE_BYTES_MAX)):
                head += data
            self._link.sendall(b"HTTP/1.1 101 \r\n\r\n")
            self._put(FrameType.RESPONSE, 0, msgpack.encode(_WELCOME))
            while data := self._link.recv(PIECE_BYTES_MAX):
                for kind, _flags, number, payload in decoder.feed(data):
                    self._take(kind, number, payload)
        for call in list(self._calls.values()):
            call.cancel()

    def _take(self, kind: int, number: int, payload: bytes) -> None:
        if number == HEARTBEAT_ID:
            self._put(FrameType.CANCEL, number)
        elif kind == FrameType.REQUEST:
            call = _Call()
            if number:
                self._calls[number] = call
            threading.Thread(target=self._run, args=(number, call, payload), daemon=bool(number)).start()
        elif (known := self._calls.get(number)) is not None:
            if kind == FrameType.CANCEL:
                known.cancel()
            elif kind == FrameType.ACK:
                known.credits.put(int.from_bytes(payload, "big"))
            else:
                known.pieces.put(payload)

    def _put(self, kind: int, number: int, payload: bytes = b"", flags: int = 0) -> None:
        with self._writing, contextlib.suppress(OSError):  # the client is gone, and `serve` ends the calls
            self._link.sendall(encode_frame(kind, payload, flags=flags, req_id=number))

    def _run(self, number: int, call: _Call, payload: bytes) -> None:
        try:
            op: Op = msgpack.decode(payload, type=AnyOp)
            if isinstance(op, RouteOp):
                self._relay(number, call, op)
                return
            if number and (name := op.__struct_config__.tag) not in _WELCOME.features:
                self._put(FrameType.ERROR, number, msgpack.encode({"code": "D1005", "detail": f"no operation {name}"}))
                return
            reply = self._publish_all(call, op) if isinstance(op, PublishBatchOp) else self._perform(call, op)
            if number:
                self._put(FrameType.RESPONSE, number, msgpack.encode(reply), FINAL)
        except _RefusedError as refused:
            self._put(FrameType.ERROR, number, msgpack.encode(refused.problem))
        except (OSError, HTTPException, ValueError, KeyError, Dep2pError):
            if call.connection is None:  # the daemon is gone, and the next one may have links
                self._put(
                    FrameType.ERROR, number, msgpack.encode({"code": "D3006", "detail": "the daemon has stopped"})
                )
                with contextlib.suppress(OSError):
                    self._link.shutdown(socket.SHUT_RDWR)
            elif number:
                self._put(FrameType.CANCEL, number)
        finally:
            self._calls.pop(number, None)

    def _relay(self, number: int, call: _Call, op: RouteOp) -> None:
        with self._answer(number, call, op) as answer:
            self._put(FrameType.RESPONSE, number, msgpack.encode(RouteAnswer(answer.status)))
            credit = _WELCOME.window_bytes
            while piece := answer.read1(PIECE_BYTES_MAX):
                while credit <= 0:
                    credit += call.credits.get() if not call.is_cancelled else 1 - credit
                credit -= len(piece)
                self._put(FrameType.STREAM_DATA, number, piece)
            self._put(FrameType.CANCEL if answer.length else FrameType.STREAM_END, number)

    def _answer(self, number: int, call: _Call, op: RouteOp) -> HTTPResponse:
        """Make one request, and return its answer, which has the connection."""
        with connect_blocking(self._address) as connection:
            connection.settimeout(None)
            call.connection = connection
            if call.is_cancelled:
                raise ConnectionAbortedError
            size = ("transfer-encoding", "chunked") if op.is_streamed else ("content-length", str(len(op.body)))
            headers = [*self._headers, ("content-type", op.content_type or "application/json"), size]
            with contextlib.suppress(ConnectionError):  # an early answer says why
                connection.sendall(request_head(op.method, op.target, headers) + op.body)
                while op.is_streamed:
                    piece = call.pieces.get()
                    connection.sendall(b"%x\r\n%b\r\n" % (len(piece), piece) if not call.is_cancelled else b"?")
                    if not piece:
                        break
                    self._put(FrameType.ACK, number, len(piece).to_bytes(4, "big"))
            answer = HTTPResponse(connection)
            try:
                answer.begin()
            except BaseException:
                answer.close()
                raise
            return answer

    def _perform(self, call: _Call, op: Op) -> object:
        fields: _Fields = to_builtins(op)
        path, reply_of = _ROUTES[name := fields.pop("op")]
        path = path.format_map({key: quote(fields.pop(key), safe="") for key in [*fields] if f"{{{key}}}" in path})
        route = RouteOp("POST", path + _query(name, fields), json.dumps(_old_fields(name, fields)).encode())
        with self._answer(0, call, route) as answer:
            try:
                reply = json.loads(answer.read())
            except RecursionError:
                raise ValueError("the answer is nested too deeply") from None
        problem: _Fields = reply if _is_object(reply) else {}
        if is_proxy_outage(answer.status, problem):
            raise ConnectionError("a proxy cannot reach the daemon")
        if answer.status >= 400:
            raise _RefusedError(reply)
        return reply_of(reply)

    def _publish_all(self, call: _Call, op: PublishBatchOp) -> BatchOutcome:
        problems: list[Any] = []
        for part in op.parts:
            for body in part.bodies:
                one = PublishOp(part.topic, body, True, part.on_no_peers, part.headers, part.realm, part.public)
                try:
                    self._perform(call, one)
                except _RefusedError as refused:
                    problems.append(refused.problem)
        return BatchOutcome(len(problems), problems[0] if problems else None)


def _is_object(parsed: object) -> bool:
    return isinstance(parsed, dict)


def _query(operation: str, fields: _Fields) -> str:
    """Take the fields out that the route has in its query."""
    names = ("realm", "peer") if operation == "queue_publish" else ()
    given = {name: fields.pop(name) for name in names if name in fields}
    return f"?{urlencode(given)}" if given else ""


def _old_fields(operation: str, fields: Mapping[str, object]) -> _Fields:
    """Return the body of the route's call."""
    if operation == "queue_publish":
        return dict(fields)
    if operation == "reply" and "error" in fields:
        return {"error": fields["error"]}
    old = {name: value for name, value in fields.items() if name != "body"} | {"data": fields.get("body", "")}
    if operation == "reply":
        return {"data": old["data"]}
    if operation == "request_any":
        old.pop("wait", None)  # that release never waits for a service
    if operation == "send" and not old.pop("wait", True):
        old["when_full"] = "error"
    return old
