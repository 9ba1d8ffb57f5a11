"""TLS for secure WebSockets and HTTPS proxies. It only carries the connection: Noise inside authenticates the peer."""

import ssl
from pathlib import Path

import trio
from libp2p.io.abc import ReadWriteCloser
from libp2p.io.exceptions import ConnectionClosedError

from dep2p.base.files.pem import load_authorities


class TlsConnection(ReadWriteCloser):
    """A TLS stream with py-libp2p's interface. One task may read and one may write at a time."""

    def __init__(self, stream: trio.abc.Stream, remote: tuple[str, int] | None) -> None:
        self.stream = stream
        self._remote = remote

    async def read(self, n: int | None = None) -> bytes:
        """Return up to ``n`` bytes; b"" at the end. Raises ConnectionClosedError."""
        try:
            return bytes(await self.stream.receive_some(n))
        except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
            raise ConnectionClosedError(f"TLS: {error.__cause__ or error}") from error

    async def write(self, data: bytes) -> None:
        """Send all of ``data``. Raises ConnectionClosedError."""
        try:
            await self.stream.send_all(data)
        except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
            raise ConnectionClosedError(f"TLS: {error.__cause__ or error}") from error

    async def close(self) -> None:
        """Close the socket at once."""
        await trio.aclose_forcefully(self.stream)

    def get_remote_address(self) -> tuple[str, int] | None:
        return self._remote


class TlsClient:
    """Starts TLS as a client. It trusts the system's certificate authorities, and those in ``ca_file``."""

    def __init__(self, ca_file: Path | None) -> None:
        """Read the certificates, which blocks. Raises ``ValueError`` for an unusable ``ca_file``."""
        self._context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._context.set_alpn_protocols(["http/1.1"])
        self._context.load_default_certs()
        if ca_file is not None:
            try:
                load_authorities(self._context, ca_file)
            except OSError as error:
                raise ValueError(f"wss_ca_file: cannot read PEM certificates: {error}") from None

    async def secure(self, stream: trio.abc.Stream, name: str) -> trio.abc.Stream:
        """Do the handshake with the server ``name``; a failure closes the stream. Raises ConnectionClosedError."""
        try:
            secured = trio.SSLStream(stream, self._context, server_hostname=name.rstrip("."), https_compatible=True)
            await secured.do_handshake()
        except BaseException as error:
            await trio.aclose_forcefully(stream)
            if not isinstance(error, trio.BrokenResourceError):
                raise
            cause = error.__cause__
            if isinstance(cause, ssl.SSLCertVerificationError):
                raise ConnectionClosedError(
                    f"the TLS certificate of {name} was rejected ({cause.verify_message}): check its name and dates "
                    "and this machine's clock, or name its authority in node.wss_ca_file"
                ) from None
            raise ConnectionClosedError(f"the TLS handshake with {name} failed: {cause or error}") from None
        return secured
