"""What `test_sending.py` shares with other tests."""

# pyright: reportPrivateUsage=false

import errno
import math
import socket

import pytest

from dep2p.host.transports.quic import sending

ADDR = ("192.0.2.1", 4003)
OTHER = ("192.0.2.2", 4003)


class FakeSocket:
    """trio's socket, and the system's under it."""

    family = socket.AF_INET

    def __init__(self, *, refuses: int = 0) -> None:
        self.lender = self
        self.sent: list[bytes] = []
        self.refuses = refuses
        self.calls: list[str] = []
        self.calls_max = math.inf
        self.interface_bytes = 1_472

    def fileno(self) -> int:
        return 3

    def setsockopt(self, level: int, option: int, value: int) -> None:
        assert (level, value) in {(socket.SOL_SOCKET, 4_194_304), (socket.IPPROTO_IP, 3)}

    def sendmsg(self, parts: list[bytes], control: list[object], flags: int, addr: object) -> None:
        self._call("sendmsg", parts[0])
        if self.refuses:
            raise OSError(self.refuses, "no")
        self.sent += parts

    def sendto(self, data: bytes, addr: object) -> None:
        self._call("sendto", data)
        self.sent.append(data)

    def _call(self, name: str, data: bytes) -> None:
        if len(self.calls) >= self.calls_max:
            raise BlockingIOError
        if len(data) > self.interface_bytes:
            raise OSError(errno.EMSGSIZE, "too long")
        self.calls.append(name)


@pytest.fixture(autouse=True)
def borrowed_fake_sockets(monkeypatch):
    borrow = sending._BorrowedSocket
    monkeypatch.setattr(sending, "_BorrowedSocket", lambda each: each if isinstance(each, FakeSocket) else borrow(each))
