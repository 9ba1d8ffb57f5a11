"""What `test_hostile.py` shares with other tests."""

import trio

from dep2p import Node
from dep2p.errors import ErrorCode
from dep2p.host.interface import ByteStream
from dep2p.protocols.delivery.wire import (
    Hello,
    decode_ack,
    encode_hello,
)
from dep2p.protocols.messaging.incoming import Notification
from dep2p.protocols.wire.frame import HEADERS, Frame, FrameDecoder, FrameType, decode_error, encode_frame
from dep2p.protocols.wire.headers import HeaderKey, encode_headers
from tests.node.pubsub.nodes import until

EPOCH = b"12345678"
HEAD = encode_headers({HeaderKey.NAME: "news"})


def message(number: int, body: bytes = b"") -> bytes:
    """A message for the handler of "news"."""
    return encode_frame(FrameType.ACK_REQUEST, HEAD + body, flags=HEADERS, req_id=number)


def hello(settled: int = 0, epoch: bytes = EPOCH) -> bytes:
    return encode_hello(Hello(epoch, settled))


class Raw:
    """A stream of the delivery protocol in our own hand."""

    def __init__(self, stream: ByteStream) -> None:
        self.stream = stream
        self.decoder = FrameDecoder(1 << 24)
        self.frames: list[Frame] = []

    @classmethod
    async def open(cls, sender: Node, receiver: Node) -> "Raw":
        await until(lambda: sender.membership().verified_connection(receiver.peer_id) is not None)
        connection = await sender.membership().connect(receiver.peer_id)
        return cls(await connection.open_stream(receiver.delivery().context.protocol))

    def send(self, *frames: bytes) -> None:
        self.stream.write_nowait(b"".join(frames))

    async def next(self) -> Frame | None:
        """The next frame; None at the end."""
        with trio.fail_after(100):
            while not self.frames:
                data = await self.stream.read()
                if not data:
                    return None
                self.frames += [each for each in self.decoder.feed(data) if each.type != FrameType.CLOCK]
        return self.frames.pop(0)

    async def handled(self, count: int) -> list[int]:
        """The numbers told as handled, in the order of telling, until there are so many."""
        numbers: list[int] = []
        while len(numbers) < count:
            frame = await self.next()
            assert frame is not None and frame.type == FrameType.ACK
            for low, high in decode_ack(frame).handled:
                numbers += range(low, high + 1)
        return numbers

    async def refused(self) -> tuple[ErrorCode, str]:
        """The ERROR that ends the stream."""
        while (frame := await self.next()) is not None:
            if frame.type == FrameType.ERROR:
                code, text = decode_error(frame.payload)
                return ErrorCode(code), text
        raise AssertionError("the stream ended without a word")


def listen(node: Node) -> list[bytes]:
    """Collect the messages that its handler of "news" takes."""
    got: list[bytes] = []

    @node.on_notify("news")
    async def take_it(notification: Notification) -> None:
        got.append(notification.body)

    del take_it
    return got
