"""Links and logins of the dashboard. The daemon keeps only digests of their secrets.

A login has two secrets, and a request needs both. One is a cookie, which scripts cannot read, but which a browser sends
to every port of a host (RFC 6265, 8.5). The other is in the page's own storage, which belongs to one port, and comes in
a header, which no other site can make a browser send.
"""

import hashlib
import logging
import os
from collections.abc import Callable, Generator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated, Final

import msgspec
import trio
from cachetools import FIFOCache

from dep2p.base.files.bounded_files import STATE_FILE_BYTES_MAX, read_bytes
from dep2p.base.files.checksums import checked_text, with_checksum_line
from dep2p.base.seams import entropy, threads, time
from dep2p.daemon.problems import Problem

_logger = logging.getLogger("dep2p.daemon.dashboard")

LINK_TTL_S: Final = 300.0
LOGINS_MAX: Final = 64
"""The most logins, and the most unused links. A new one evicts the oldest."""
_EXPIRED: Final = "this login has expired"
_UNKNOWN: Final = "not logged in, or the login has expired or was revoked"


class DashboardLogin(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A browser's login, or an unused link."""

    digest: str
    read_only: bool
    expires_s: float
    """Unix seconds."""


class _Stored(msgspec.Struct, forbid_unknown_fields=True):
    port: Annotated[int, msgspec.Meta(ge=0, le=65_535)]
    logins: list[DashboardLogin]


def _digest(*parts: str) -> str:
    return hashlib.sha256("\n".join(parts).encode("utf-8", "replace")).hexdigest()


class DashboardLogins:
    """The logins of one daemon, kept in a file so that an open page goes on after a restart."""

    def __init__(self, path: Path, ttl_s: float, clock: Callable[[], float] = time.time) -> None:
        self.port: int = 0
        """The port at which the logged-in browsers look for the daemon."""
        self._path = path
        self._ttl_s = ttl_s
        self._clock = clock
        self._links: FIFOCache[str, DashboardLogin] = FIFOCache(LOGINS_MAX)
        self._logins: dict[str, DashboardLogin] = {}
        self._why_ended: FIFOCache[str, str] = FIFOCache(LOGINS_MAX)
        self._requests: dict[trio.CancelScope, str] = {}
        self._writing = trio.Lock()

    def __len__(self) -> int:
        return sum(login.expires_s > self._clock() for login in self._logins.values())

    async def load(self) -> None:
        """Read the file. A damaged one costs its logins and nothing else."""
        try:
            content = await threads.run_sync(read_bytes, self._path, STATE_FILE_BYTES_MAX)
            stored = msgspec.json.decode(checked_text(content), type=_Stored)
        except FileNotFoundError:
            return
        except (OSError, ValueError, msgspec.DecodeError, RecursionError) as error:
            _logger.warning("the dashboard's logins cannot be read", extra={"reason": str(error)})
            return
        self.port = stored.port
        self._logins = {login.digest: login for login in stored.logins if login.expires_s > self._clock()}

    def new_link(self, *, read_only: bool) -> str:
        """Return the token of a new link."""
        token = entropy.token_urlsafe(24)
        self._links[_digest(token)] = DashboardLogin(_digest(token), read_only, self._clock() + LINK_TTL_S)
        return token

    async def redeem(self, token: str) -> tuple[DashboardLogin, str, str]:
        """Use a link up; return the login with its cookie and its key. Raises :class:`Problem` D6021."""
        link = self._links.pop(_digest(token), None)
        if link is None or link.expires_s <= self._clock():
            raise Problem("D6021", "this link was already used, or is older than five minutes")
        cookie, key = entropy.token_urlsafe(24), entropy.token_urlsafe(24)
        if len(self._logins) >= LOGINS_MAX:
            self._end(next(iter(self._logins)), f"this login was the oldest of more than {LOGINS_MAX}")
        login = DashboardLogin(_digest(cookie, key), link.read_only, self._clock() + self._ttl_s)
        self._logins[login.digest] = login
        _logger.info(
            "a browser logged in to the dashboard", extra={"login": login.digest[:8], "read_only": login.read_only}
        )
        await self._save()
        return login, cookie, key

    def find(self, cookie: str, key: str) -> DashboardLogin:
        """Return the login of a request. Raises :class:`Problem` D6021."""
        digest = _digest(cookie, key)
        login = self._logins.get(digest)
        if login is None:
            raise Problem("D6021", self._why_ended.get(digest, _UNKNOWN))
        if login.expires_s <= self._clock():
            raise Problem("D6021", _EXPIRED)
        return login

    @contextmanager
    def while_valid(self, login: DashboardLogin) -> Generator[None]:
        """Cancel the block when the login ends, since a feed must not outlive it. Raises :class:`Problem` D6021."""
        with trio.move_on_after(max(0.0, login.expires_s - self._clock())) as scope:
            self._requests[scope] = login.digest
            try:
                yield
            finally:
                del self._requests[scope]
        if scope.cancelled_caught:
            raise Problem("D6021", self._why_ended.get(login.digest, _EXPIRED))

    async def end(self, login: DashboardLogin) -> None:
        """End one login."""
        self._end(login.digest, "this browser has logged out")
        await self._save()

    async def end_all(self) -> int:
        """End all logins and links; return the number of logins."""
        count = len(self)
        self._links.clear()
        for digest in list(self._logins):
            self._end(digest, "an operator has ended all logins of this daemon")
        await self._save()
        return count

    def _end(self, digest: str, why: str) -> None:
        self._logins.pop(digest, None)
        self._why_ended[digest] = why
        for scope, owner in self._requests.items():
            if owner == digest:
                scope.cancel()

    async def _save(self) -> None:
        with trio.CancelScope(shield=True):  # a logout completes even if the browser disconnects
            async with self._writing:
                content = msgspec.json.encode(_Stored(self.port, list(self._logins.values()))) if self._logins else b""
                try:
                    await threads.run_sync(self._write, content)
                except OSError as error:  # an operator needs the dashboard most when the disk is full
                    _logger.warning("the dashboard's logins cannot be written", extra={"reason": str(error)})

    def _write(self, content: bytes) -> None:
        self._path.unlink(missing_ok=True)  # first: a write that fails loses logins, and never brings one back
        if content:
            with open(os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
                file.write(with_checksum_line(content))
