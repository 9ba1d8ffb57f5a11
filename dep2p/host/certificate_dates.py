"""Reads the period in which a TLS certificate is valid."""

from pathlib import Path

from msgspec import Struct
lazy from cryptography import x509

from dep2p.base.files.bounded_files import read_bytes


class CertificateDates(Struct, frozen=True):
    """A certificate as it was when a listener loaded it. Times are Unix seconds."""

    file: Path
    not_before_s: float
    not_after_s: float


def read_certificate_dates(file: Path) -> CertificateDates | None:
    """Return the dates of the first certificate in a PEM file; None for a form that only OpenSSL reads."""
    try:
        found = x509.load_pem_x509_certificate(read_bytes(file))
        return CertificateDates(file, found.not_valid_before_utc.timestamp(), found.not_valid_after_utc.timestamp())
    except OSError, ValueError, x509.InvalidVersion:
        return None
