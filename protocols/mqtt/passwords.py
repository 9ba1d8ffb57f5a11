"""Mosquitto's password file."""

import hashlib
import hmac
import re
from base64 import b64decode
from typing import Final

from msgspec import Struct

_HASH: Final = re.compile(
    r"\$(?:6|7\$([1-9][0-9]{0,6}))\$((?:[A-Za-z0-9+/]{4})+(?:[A-Za-z0-9+/]{2}[A-Za-z0-9+/=]=)?)\$([A-Za-z0-9+/]{86}==)"
)
USER_PREFIX: Final = "user:"
"""Marks a user's name where a token's could stand. No token has a colon in its name."""


class PasswordHash(Struct, frozen=True):
    """PBKDF2 with SHA-512 (``$7$``), or without iterations a salted SHA-512 (``$6$``)."""

    iterations: int
    salt: bytes
    digest: bytes

    def matches(self, password: bytes) -> bool:
        """Check a password. With many iterations this is slow."""
        if self.iterations:
            return hmac.compare_digest(hashlib.pbkdf2_hmac("sha512", password, self.salt, self.iterations), self.digest)
        return hmac.compare_digest(hashlib.sha512(password + self.salt).digest(), self.digest)


def parse_passwords(text: str) -> dict[str, PasswordHash]:
    """Return each user's hash. Raises ``ValueError``, which names the line and never quotes it."""
    found: dict[str, PasswordHash] = {}
    for number, line in enumerate(text.split("\n"), 1):
        if not line.strip() or line.startswith("#"):
            continue
        user, _, rest = (each.strip(" \t") for each in line.partition(":"))
        if not user or (parts := _HASH.fullmatch(rest)) is None:
            raise ValueError(
                f"line {number} is not USER:HASH with a $6$ or $7$ hash: "
                "set that password with `mosquitto_passwd -H sha512-pbkdf2`"
            )
        if user in found:
            raise ValueError(f"line {number} repeats a user: delete one of the two lines")
        found[user] = PasswordHash(int(parts[1] or 0), b64decode(parts[2]), b64decode(parts[3]))
    return found
