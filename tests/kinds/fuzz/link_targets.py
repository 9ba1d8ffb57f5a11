"""Both ends of the control link."""

import logging
import math
import tempfile

import trio
import trio.testing
from msgspec import msgpack

from dep2p.config.loader import load_config
from dep2p.control.errors import error_from_problem
from dep2p.control.link import NotifyOp, PublishBatchOp, ReplyOp, RequestOp, RouteOp, TopicBodies
from dep2p.daemon.api.app import ControlApp
from dep2p.daemon.api.context import open_control
from dep2p.daemon.api.link.server import ControlLink
from dep2p.protocols.control_link.caller import LinkCaller
from dep2p.protocols.wire.frame import FINAL, FrameType, encode_frame
from tests.daemon.api.fake_node import ANN, FakeNode, as_node_api
from tests.kinds.fuzz.engine import Target, split
from tests.protocols.control_link.caller_setup import OPENED, answer, problem

_CONFIG = load_config(flags={"node.data_dir": f"{tempfile.gettempdir()}/dep2p-fuzz-absent"})


def _client(data):
    caller = LinkCaller(b"", 1.0, error_from_problem)
    calls = []
    for piece in split(data):
        caller.feed(piece)
        if caller.welcome is not None and len(calls) < 3:
            calls.append(caller.start(b"", math.inf))
        for call in calls:
            while call.pieces:
                caller.take_piece(call)
    caller.feed_eof()
    assert caller.opening.is_over and caller.is_idle and caller.awaited == 0 and all(each.is_over for each in calls)


class _Failures(logging.Handler):
    def emit(self, record):
        raise AssertionError(record.getMessage()) from (record.exc_info or (None, None))[1]


def _daemon(data):
    async def main():
        ours, theirs = trio.testing.memory_stream_pair()
        async with open_control(as_node_api(FakeNode()), _CONFIG) as control, trio.open_nursery() as nursery:
            nursery.start_soon(ControlLink(ControlApp(control).link_api, None, []).run, theirs, data)
            await trio.sleep(0.001)
            await ours.send_eof()
        assert control.link_bytes == 0 and control.lifecycle.in_flight == 0

    logger, failures = logging.getLogger("dep2p.daemon.control"), _Failures(logging.ERROR)
    logger.addHandler(failures)
    try:
        trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    finally:
        logger.removeHandler(failures)


def _call(number, op):
    return encode_frame(FrameType.REQUEST, msgpack.encode(op), req_id=number)


_UPLOAD = RouteOp("POST", "/v1/topics/t/messages", content_type="application/octet-stream", is_streamed=True)
LINK_TARGETS = {
    "link-answers": Target(
        _client,
        [
            OPENED + answer(1, b"x") + problem(2, "D4001") + problem(0, "D3006", FINAL),
            OPENED + answer(1, flags=0) + encode_frame(FrameType.STREAM_DATA, b"abcdef", req_id=1),
            b'HTTP/1.1 404 \r\ncontent-length: 16\r\n\r\n{"code":"D1006"}',
        ],
        ["protocols/control_link/caller.py", "protocols/control_link/opening.py"],
    ),
    "link-calls": Target(
        _daemon,
        [
            _call(1, RequestOp(ANN, "x", b"ab", 1.0, headers={"a": 1})) + _call(2, NotifyOp(ANN, "x", b"")),
            _call(1, RequestOp(ANN, "hang", b"")) + encode_frame(FrameType.CANCEL, b"", req_id=1),
            _call(0, ReplyOp("1", b"x")) + _call(1, PublishBatchOp([TopicBodies("t", [b"a", b"b"])])),
            _call(1, RouteOp("GET", "/v1/topics/t/messages?buffer=3"))
            + encode_frame(FrameType.ACK, bytes(4), req_id=1),
            _call(1, _UPLOAD)
            + encode_frame(FrameType.STREAM_DATA, b"\0\0\0\1x", req_id=1)
            + encode_frame(FrameType.STREAM_END, b"", req_id=1),
        ],
        ["dep2p/daemon/api/link/server.py", "dep2p/daemon/api/link/route_call.py"],
    ),
}
