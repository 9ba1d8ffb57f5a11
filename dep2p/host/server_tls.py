"""The certificate of a listener, for every protocol. A renewal needs no signal, and ends no connection."""

import logging
import os
import re
import ssl
from pathlib import Path

from dep2p.base.files.bounded_files import CA_FILE_BYTES_MAX, read_bytes
from dep2p.base.files.pem import load_authorities, load_certificate
from dep2p.base.system.permissions import exposure
from dep2p.host.certificate_dates import CertificateDates, read_certificate_dates

_logger = logging.getLogger("dep2p.host")


class ServerTls:
    """Gives each new connection the context of the files as they are now, or else the last one that worked."""

    def __init__(
        self, cert_file: Path, key_file: Path, client_ca_file: Path | None = None, *, allows_open_key: bool = False
    ) -> None:
        """``allows_open_key``: only warn of a key that everyone can read. Raises ``OSError`` with a whole message."""
        self._cert_file, self._key_file, self._client_ca_file = cert_file, key_file, client_ca_file
        self._allows_open_key = allows_open_key
        self._failure = ""
        self.authorities: frozenset[bytes] = frozenset()
        """The certificates by which the last `context` verifies clients."""
        self._load()

    def context(self) -> ssl.SSLContext:
        """Return the context for one handshake."""
        if self._version() != self._loaded:
            try:
                self._load()
                _logger.info("loaded the renewed certificate %s", self._cert_file)
            except OSError as error:  # tried again each time, since the cause may lie outside the files
                if self._failure != str(error):
                    _logger.warning("%s. The previous certificate stays in use", error)
                self._failure = str(error)
        return self._context

    @property
    def is_outdated(self) -> bool:
        """Whether the last `context` could not use the files."""
        return bool(self._failure)

    def dates(self) -> CertificateDates | None:
        """Return the dates of the certificate that the next handshake would present."""
        self.context()
        return self._dates

    def _version(self) -> list[tuple[int, ...]]:
        files = filter(None, (self._cert_file, self._key_file, self._client_ca_file))
        try:
            return [(each.st_ino, each.st_mtime_ns, each.st_ctime_ns, each.st_size) for each in map(os.stat, files)]
        except OSError:
            return []

    def _load(self) -> None:
        version = self._version()
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_2  # many microcontrollers, and pynsq, have no later one
        context.options |= ssl.OP_NO_RENEGOTIATION
        context.num_tickets = 0  # a ticket after the handshake would look like a response on an idle connection
        context.set_alpn_protocols(["http/1.1"])
        try:
            load_certificate(context, self._cert_file, self._key_file)
        except OSError as error:
            raise OSError(f"cannot use the certificate: {error}") from None
        if exposed := exposure(self._key_file, "the private key"):
            if not self._allows_open_key:
                raise OSError(exposed)
            _logger.warning("%s", exposed)
        if self._client_ca_file is not None:
            try:
                load_authorities(context, self._client_ca_file)
                text = b"".join(read_bytes(self._client_ca_file, CA_FILE_BYTES_MAX).split())
            except OSError as error:
                raise OSError(f"tls_client_ca_file: {error}") from None
            context.verify_mode = ssl.CERT_OPTIONAL
            self.authorities = frozenset(re.findall(rb"CERTIFICATE-----([^-]+)-----END", text))
        self._context, self._loaded, self._failure = context, version, ""
        self._dates = read_certificate_dates(self._cert_file)
