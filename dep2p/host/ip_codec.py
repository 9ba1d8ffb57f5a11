"""Converts the IP addresses of multiaddrs without the library netaddr."""

import socket

from multiaddr.codecs import CodecBase


class IpCodec(CodecBase):  # type: ignore[misc]  # multiaddr has no types for mypy
    """multiaddr's codec of IP addresses, by the calls of the system that its netaddr makes: that takes 1 MB."""

    IS_PATH: bool = False

    def __init__(self, family: socket.AddressFamily) -> None:
        self._family = family
        self.SIZE: int = 32 if family == socket.AF_INET else 128

    def to_bytes(self, proto: object, string: str) -> bytes:
        return socket.inet_pton(self._family, string)

    def to_string(self, proto: object, buf: bytes) -> str:
        return socket.inet_ntop(self._family, buf)
