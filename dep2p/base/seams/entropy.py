"""Randomness from the operating system, under the names that the standard ``secrets`` module uses."""

from base64 import urlsafe_b64encode
from random import Random as Random
from random import SystemRandom

_source: Random = SystemRandom()


def replace(source: Random) -> Random:
    """Draw everything from ``source``, including keys, and return the previous source."""
    global _source
    previous, _source = _source, source
    return previous


def rng() -> Random:
    """Return the generator to pass to a core. It is fit for keys and nonces."""
    return _source


def fast_rng() -> Random:
    """Return a new generator that makes no system calls. It is predictable, so never use it for secrets."""
    return Random(randbits(128))


def token_bytes(size_bytes: int) -> bytes:
    """Return random bytes."""
    return _source.randbytes(size_bytes)


def token_hex(size_bytes: int) -> str:
    """Return random bytes as hexadecimal digits."""
    return _source.randbytes(size_bytes).hex()


def token_urlsafe(size_bytes: int) -> str:
    """Return random bytes in URL-safe Base64, without padding."""
    return urlsafe_b64encode(_source.randbytes(size_bytes)).rstrip(b"=").decode()


def randbits(count: int) -> int:
    """Return a number of ``count`` random bits."""
    return _source.getrandbits(count)


def randbelow(end: int) -> int:
    """Return a random number from 0 to ``end - 1``."""
    return _source.randrange(end)
