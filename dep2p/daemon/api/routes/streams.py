"""Streams: open, accept, send items, receive items, close."""

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from typing import Final

import msgspec
import trio

from dep2p.api.control.calls import OpenStreamCall
from dep2p.api.control.encoding import ITEM_ABORT, LENGTH_BYTES, ItemSplitter, ItemTooLargeError, encode_item
from dep2p.api.control.replies import StreamClosed, StreamItems, StreamLine, StreamOpenedReply, WithdrawnLine
from dep2p.daemon.api.context import Control
from dep2p.daemon.api.fields import body_piece, checked_name, headers_of, payload_of, query_fields, read_call
from dep2p.daemon.api.resources.streams import ControlStream
from dep2p.daemon.api.route_rights import AnyName, InBody, InQuery
from dep2p.daemon.api.route_types import ITEMS, REALM_QUERY, Flag, RouteTypes, feed_of, returns, takes
from dep2p.daemon.api.routing import ApiRoute, path_text
from dep2p.daemon.asgi import ASGIApp, HttpRequest, Message, Receive, Scope, Send
from dep2p.daemon.problems import Problem, json_response, problem_of
from dep2p.errors import Dep2pError, StreamClosedError
from dep2p.protocols.rights.right_set import RightKind


async def open_stream(control: Control, request: HttpRequest) -> ASGIApp:
    """Open a stream to a member."""
    call = await read_call(request, control.bounds, OpenStreamCall)
    peer, name, headers = (
        await control.find_peer(call.peer, call.realm),
        checked_name(call.name),
        headers_of(call.headers),
    )
    data = payload_of(call, control.config.limits.message_bytes_max)
    entry = await control.streams.open(peer, name, data, headers, call.realm)
    return json_response(StreamOpenedReply(id=entry.id, peer=peer, name=name, realm_id=entry.realm_id), 201)


async def accept(control: Control, request: HttpRequest) -> ASGIApp:
    """Report each new stream that a member opens."""
    from dep2p.daemon.api.handler_lines import handler_lines

    query = query_fields(request)
    name, realm, feed = query.name("accept"), query.optional_text("realm"), query.optional_text("feed")
    query.finish()
    control.lifecycle.require_running()
    return handler_lines(control, realm, *(await control.streams.accept(name, realm)), feed=feed)


@asynccontextmanager
async def _attached(control: Control, entry: ControlStream, direction: str) -> AsyncGenerator[None, None]:
    """Attach for the block. An exception ends the stream, since items in flight are lost."""
    scope = control.streams.attach(entry, direction)
    try:
        with scope:
            yield
    except Dep2pError as error:
        entry.abort(error)
        raise
    except BaseException:
        entry.leave(StreamClosedError("the control client disconnected"))
        raise
    finally:
        control.streams.detach(entry, direction)
    if entry.error is not None and direction not in entry.ended:
        raise entry.error


async def send_items(control: Control, request: HttpRequest) -> ASGIApp:
    """Send items from the body, as fast as the peer reads them."""
    entry = control.streams.get(path_text(request, "id"))
    query = query_fields(request)
    eof = query.text("eof", "0")
    query.finish()
    if eof not in ("0", "1"):
        raise query.wrong("eof", "is neither 0 nor 1")
    items = size = 0
    async with _attached(control, entry, "send"):
        splitter = ItemSplitter(control.config.limits.stream_item_bytes_max)
        more = True
        while more:
            stall_s = control.bounds.body_timeout_s if splitter.is_inside_item else float("inf")
            message: Message = {}
            with trio.move_on_after(stall_s) as stalled:
                message = await request.receive()
            if stalled.cancelled_caught:
                raise Problem("D1009", f"the rest of an item did not arrive within {stall_s:g} s")
            if message.get("type") != "http.request":
                raise StreamClosedError("the control client disconnected")
            try:
                complete = splitter.feed(body_piece(message))
            except ItemTooLargeError as error:
                raise Problem("D6004", str(error)) from None
            if splitter.aborted:
                raise StreamClosedError("the control client aborted the stream")
            for item in complete:
                entry.count("send", item)
                await entry.stream.send(item)
                size += len(item)
            items += len(complete)
            more = bool(message.get("more_body", False))
        if splitter.is_inside_item:
            raise Problem("D6003", "the body ended in the middle of an item")
        if eof == "1":
            await entry.stream.send_eof()
            entry.end_direction("send")
    return json_response(StreamItems(items=items, bytes=size))


class _ItemsResponse:
    """The peer's items until its end; a failure is the last item, after the length ITEM_ABORT."""

    def __init__(self, control: Control, entry: ControlStream) -> None:
        self._control = control
        self._entry = entry

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        entry = self._entry
        headers = [(b"content-type", b"application/octet-stream"), (b"cache-control", b"no-store")]
        await send({"type": "http.response.start", "status": 200, "headers": headers})
        last = b""
        try:
            async with _attached(self._control, entry, "receive"):
                async for item in entry.stream:
                    entry.count("receive", item)
                    await send({"type": "http.response.body", "body": encode_item(item), "more_body": True})
                entry.end_direction("receive")
        except Dep2pError as error:
            last = ITEM_ABORT.to_bytes(LENGTH_BYTES, "big") + encode_item(msgspec.json.encode(problem_of(error)))
        await send({"type": "http.response.body", "body": last, "more_body": False})


async def receive_items(control: Control, request: HttpRequest) -> ASGIApp:
    """Send the peer's items to the client, as fast as it reads them."""
    entry = control.streams.get(path_text(request, "id"))
    query_fields(request).finish()
    if "receive" in entry.scopes or "receive" in entry.ended:
        control.streams.attach(entry, "receive")  # raises while a proper answer is still possible
    return _ItemsResponse(control, entry)


async def close(control: Control, request: HttpRequest) -> ASGIApp:
    """Close a stream now. A complete upload still arrives; a partial one is reset. With ``error``, the member that
    opened the stream gets that text as a handler's error."""
    entry = control.streams.get(path_text(request, "id"))
    if (error := query_fields(request).optional_text("error")) is not None:
        entry.fail(error)
    entry.leave(StreamClosedError("the control client closed the stream"))
    return json_response(StreamClosed(id=entry.id))


_STREAM_END: Final = AnyName(RightKind.STREAM, RightKind.SERVE)

ROUTES: list[ApiRoute] = [
    ApiRoute(
        "POST",
        "/v1/streams",
        open_stream,
        InBody("name", RightKind.STREAM),
        takes(OpenStreamCall, StreamOpenedReply, 201),
    ),
    ApiRoute(
        "GET",
        "/v1/streams",
        accept,
        InQuery("accept", RightKind.SERVE),
        feed_of({**REALM_QUERY, "accept!": str, "feed": str}, StreamLine, WithdrawnLine),
    ),
    ApiRoute(
        "POST",
        "/v1/streams/{id}/items",
        send_items,
        _STREAM_END,
        RouteTypes((StreamItems,), query={"eof": Flag}, uploads=(ITEMS,)),
    ),
    ApiRoute("GET", "/v1/streams/{id}/items", receive_items, _STREAM_END, RouteTypes(media_type=ITEMS)),
    ApiRoute("DELETE", "/v1/streams/{id}", close, _STREAM_END, returns(StreamClosed, {"error": str})),
]
