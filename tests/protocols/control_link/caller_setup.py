"""What `test_caller.py` shares with other tests."""

from msgspec import msgpack

from dep2p.control.errors import error_from_problem
from dep2p.protocols.control_link.caller import LinkCaller
from dep2p.protocols.control_link.opening import Welcome
from dep2p.protocols.wire.frame import FINAL, FrameDecoder, FrameType, encode_frame

WELCOME = Welcome(
    version="1",
    features=(),
    calls_max=2,
    calls_bytes_max=100,
    frame_bytes_max=50,
    message_bytes_max=40,
    window_bytes=8,
)
OPENED = b"HTTP/1.1 101 \r\n\r\n" + encode_frame(FrameType.RESPONSE, msgpack.encode(WELCOME))


def opened():
    caller = LinkCaller(b"", 5.0, error_from_problem)
    caller.feed(OPENED)
    return caller


def sent(caller):
    return [(kind, number, payload) for kind, _, number, payload in FrameDecoder(99).feed(caller.take_output())]


def answer(number, payload=b"", flags=FINAL):
    return encode_frame(FrameType.RESPONSE, payload, flags=flags, req_id=number)


def problem(number, code, flags=0):
    return encode_frame(FrameType.ERROR, msgpack.encode({"code": code, "detail": "why"}), flags=flags, req_id=number)
