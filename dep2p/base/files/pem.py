"""Loads PEM files into a TLS context, and explains a failure, for which OpenSSL says only "PEM lib"."""

import re
import ssl
import stat
from pathlib import Path
from typing import Final

from dep2p.base.files.bounded_files import CA_FILE_BYTES_MAX, SMALL_FILE_BYTES_MAX, read_bytes

_LABEL: Final = re.compile(rb"-----BEGIN ([A-Z0-9 ]{1,40})-----")


def load_authorities(context: ssl.SSLContext, file: Path) -> None:
    """Trust the certificates in a file. Raises ``OSError`` whose text names the file, the cause and the remedy."""
    content = _read(file, CA_FILE_BYTES_MAX)
    try:
        context.load_verify_locations(file)
    except ssl.SSLError:
        raise OSError(_fault(file, content, "CERTIFICATE")) from None


def load_certificate(context: ssl.SSLContext, cert_file: Path, key_file: Path) -> None:
    """Present a certificate. Raises ``OSError`` whose text names the file, the cause and the remedy."""

    def no_password() -> bytes:
        raise OSError(f"the key {key_file} has a password: store it without one (`openssl pkey -in OLD -out NEW`)")

    _read(cert_file, SMALL_FILE_BYTES_MAX)
    key = _read(key_file, SMALL_FILE_BYTES_MAX)
    try:
        context.load_cert_chain(cert_file, key_file, password=no_password)
    except ssl.SSLError as error:
        reason = error.reason or ""
        if reason.endswith(("MISMATCH", "NO_CERTIFICATE_ASSIGNED")):
            raise OSError(
                f"{cert_file} and {key_file} do not belong together: the first certificate must be that of the key"
            ) from None
        if reason.endswith(("TOO_SMALL", "TOO_WEAK")):
            raise OSError(f"{cert_file} is too weak ({reason}): use RSA of 2,048 bits or ECDSA, with SHA-256") from None
        load_authorities(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), cert_file)  # raises if the fault is in that file
        raise OSError(_fault(key_file, key, "PRIVATE KEY")) from None


def _read(file: Path, bytes_max: int) -> bytes:
    """OpenSSL would wait forever on a pipe, and search a file of any size."""
    try:
        if stat.S_ISREG(file.stat().st_mode):
            return read_bytes(file, bytes_max)
    except FileNotFoundError:
        raise OSError(f"{file} is missing") from None
    except OSError as error:
        raise OSError(f"cannot read {file}: {error.strerror or error}") from None
    raise OSError(f"{file} is not a regular file")


def _fault(file: Path, content: bytes, wanted: str) -> str:
    labels = [each.decode() for each in _LABEL.findall(content)]
    if not content.strip():
        return f"{file} is empty"
    if not labels and content.startswith(b"\x30") and not content.isascii():
        return f"{file} is binary (DER or PKCS #12): convert it to PEM with `openssl x509`, `pkey` or `pkcs12`"
    if not labels:
        return f'{file} is not a PEM file: it has no line "-----BEGIN {wanted}-----" in UTF-8'
    if not any(each.endswith(wanted) and not each.startswith("OPENSSH") for each in labels):
        return f'{file} holds "{labels[0]}" instead of "{wanted}": name the right file'
    if content.count(b"-----END ") < len(labels):
        return f"{file} is cut short, since an END line is missing: copy it again"
    return f"{file} is damaged: copy it again, with its line breaks and without indentation"
