"""The certificate of a listener with TLS: made at the first start, or the one that the configuration names."""

import contextlib
import datetime
import ipaddress
import logging
import re
import socket
import ssl
from collections.abc import Generator, Sequence
from pathlib import Path
from typing import Final

import ifaddr
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from dep2p.base.files.bounded_files import read_bytes
from dep2p.base.files.pem import load_authorities
from dep2p.base.files.presence import exists
from dep2p.base.files.private_file import replace_private_file
from dep2p.base.seams import entropy
from dep2p.daemon.problems import Problem
from dep2p.errors import ConfigError
from dep2p.host.server_tls import ServerTls

_logger = logging.getLogger("dep2p.daemon")
_VALID_DAYS: Final = 36_500
"""Programs pin the certificate by its fingerprint, which does not expire."""
_CLOCK_MARGIN: Final = datetime.timedelta(days=1)


def make_certificate(cert_file: Path, key_file: Path, hosts: Sequence[str] = ()) -> None:
    """Make a key (mode 0600) and a certificate signed by it, unless there is a certificate.

    ``hosts``: names and addresses, for clients that check them. Raises :class:`Problem` D3005.
    """
    if exists(cert_file):
        return
    key = ec.generate_private_key(ec.SECP256R1())
    # A client that trusts the certificates of several nodes finds each by its subject.
    subject = f"dep2p node {entropy.token_bytes(8).hex()}" if hosts else "dep2p control API"
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, subject)])
    now = datetime.datetime.now(datetime.UTC)
    builder = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - _CLOCK_MARGIN)
        .not_valid_after(now + datetime.timedelta(days=_VALID_DAYS))
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
    )
    if hosts:
        names = x509.SubjectAlternativeName(_general_names(hosts))
        builder = builder.add_extension(names, critical=False)
    certificate = builder.sign(key, hashes.SHA256())
    secret = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    try:
        replace_private_file(key_file, secret)  # first: a certificate without its key would stop every later start
        replace_private_file(cert_file, certificate.public_bytes(Encoding.PEM))
    except OSError as error:
        raise Problem("D3005", f"cannot create the certificate {cert_file}: {error.strerror or error}") from None


def _general_names(hosts: Sequence[str]) -> list[x509.GeneralName]:
    """An address is also listed as a name, since mbedTLS before 3.5 compares only names."""
    names: list[x509.GeneralName] = []
    for host in dict.fromkeys(hosts):
        with contextlib.suppress(ValueError):
            names.append(x509.IPAddress(ipaddress.ip_address(host)))
        if re.fullmatch(r"[\w.-]+", host, re.ASCII):
            names.append(x509.DNSName(host))
    return names


def _addresses_behind(hosts: Sequence[str]) -> list[str]:
    """Replace 0.0.0.0 and :: by the addresses at which other machines reach this one."""
    found = [each for each in hosts if each not in ("0.0.0.0", "::")]
    if len(found) < len(hosts):
        with contextlib.suppress(OSError):  # a sandbox may hide the interfaces
            for each in (each.ip for adapter in ifaddr.get_adapters() for each in adapter.ips):
                address = ipaddress.ip_address(each if isinstance(each, str) else each[0])
                if not (address.is_loopback or address.is_link_local) and (address.version == 4 or "::" in hosts):
                    found.append(str(address))
    return found


class ListenerCertificate:
    """The settings tls_cert_file and tls_key_file of a section."""

    def __init__(self, section: str, cert_file: str, key_file: str, data_dir: Path) -> None:
        """Raises ConfigError."""
        self._section = section
        self._is_auto = cert_file == "auto"
        if self._is_auto != (key_file == "auto"):
            raise ConfigError(f"[{section}] tls_cert_file and tls_key_file must be set together. Set both, or neither.")
        self.file: Path = data_dir / f"{section}.crt" if self._is_auto else Path(cert_file).expanduser()
        self._key_file = data_dir / f"{section}.key" if self._is_auto else Path(key_file).expanduser()

    def serve(self, hosts: Sequence[str], client_ca_file: str = "") -> ServerTls:
        """Load it; "auto" first makes one for this machine and ``hosts``. Raises :class:`Problem` D3005."""
        if self._is_auto:
            name = socket.gethostname()
            own = (name, f"{name.partition('.')[0]}.local", "localhost", "127.0.0.1", "::1")
            make_certificate(self.file, self._key_file, (*own, *hosts, *_addresses_behind(hosts)))
        with self._reported():
            return ServerTls(self.file, self._key_file, Path(client_ca_file).expanduser() if client_ca_file else None)

    def check(self, client_ca_file: str = "") -> None:
        """Raise what `serve` would, and write nothing."""
        with self._reported():
            if not self._is_auto or exists(self.file):
                ServerTls(self.file, self._key_file, allows_open_key=self._is_auto)  # start-up fixes its mode
            if client_ca_file:
                load_authorities(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), Path(client_ca_file).expanduser())

    def warn_of_missing_addresses(self, hosts: Sequence[str]) -> None:
        """A generated certificate is never replaced, because devices trust exactly that one."""
        if not self._is_auto:
            return
        with contextlib.suppress(OSError, ValueError, x509.ExtensionNotFound):
            extensions = x509.load_pem_x509_certificate(read_bytes(self.file)).extensions
            named = [str(each.value) for each in extensions.get_extension_for_class(x509.SubjectAlternativeName).value]
            # IPv6 addresses change by the day.
            if missing := [each for each in _addresses_behind(hosts) if each not in named and ":" not in each]:
                _logger.warning(
                    "clients that connect to %s will refuse the certificate %s, which names %s. For a new one, "
                    "delete it, restart the daemon, and give all clients the new file",
                    *(" or ".join(missing), self.file, ", ".join(dict.fromkeys(named))),
                )

    @contextlib.contextmanager
    def _reported(self) -> Generator[None]:
        try:
            yield
        except OSError as error:
            raise Problem("D3005", f"[{self._section}] {error}") from None
