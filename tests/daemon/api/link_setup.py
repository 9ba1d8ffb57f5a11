"""What `test_link.py` shares with other tests."""

import socket
from contextlib import contextmanager

from msgspec import msgpack

from dep2p.protocols.control_link.opening import HttpAnswer, upgrade_request
from dep2p.protocols.wire.frame import FINAL, FrameDecoder, FrameType, encode_frame


class RawLink:
    def __init__(self, connection, token, host="dep2p"):
        self._connection, self._decoder, self._frames = connection, FrameDecoder(2**24), []
        credentials = [] if token is None else [("authorization", f"Bearer {token}")]
        connection.sendall(upgrade_request([("host", host), *credentials]))
        self.http = HttpAnswer()
        while not self.http.feed(connection.recv(65_536)):
            pass
        if self.http.status == 101:
            self._frames = self._decoder.feed(self.http.body)
            self.welcome = msgpack.decode(self.next().payload)

    def send(self, *frames):
        self._connection.sendall(b"".join(frames))

    def next(self):
        """The next frame; None at the end of the link."""
        while not self._frames:
            try:
                data = self._connection.recv(65_536)
            except ConnectionResetError:
                data = b""
            if not data:
                return None
            self._frames = self._decoder.feed(data)
        return self._frames.pop(0)

    def ask(self, op):
        self.send(call(7, op))
        return msgpack.decode(self.next().payload)

    def goodbye(self):
        """The problem with which the daemon ends the link."""
        while not ((frame := self.next()).req_id == 0 and frame.flags & FINAL):
            pass
        assert frame.type == FrameType.ERROR and self.next() is None
        return msgpack.decode(frame.payload)


@contextmanager
def linked(served, token=None):
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(60)
        connection.connect(str(served.socket))
        yield RawLink(connection, token)


def call(number, op):
    return encode_frame(FrameType.REQUEST, msgpack.encode(op), req_id=number)
