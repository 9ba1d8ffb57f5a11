"""The clients that have no token: users of the password file, holders of certificates, and anonymous ones."""

import logging
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Final, TypeVar

import trio
from cachetools import FIFOCache

from dep2p.base.files.bounded_files import read_text
from dep2p.base.seams import threads
from dep2p.base.token_bucket import TokenBucket
from dep2p.config.mqtt import MqttConfig
from dep2p.errors import ConfigError
from dep2p.protocols.mqtt.acl import AclFile
from dep2p.protocols.mqtt.passwords import PasswordHash, parse_passwords
from dep2p.protocols.mqtt.prefix import SitePrefix
from dep2p.protocols.rights.right_set import ALL_RIGHTS, RightSet

T = TypeVar("T")

_logger = logging.getLogger("dep2p.daemon.mqtt")
_FILE_BYTES_MAX: Final = 16_777_216
_POLL_S: Final = 1.0
_BUCKETS_MAX: Final = 16_384


def _parsed(key: str, file: str, parse: Callable[[str], T]) -> T | None:
    try:
        return parse(read_text(Path(file).expanduser(), _FILE_BYTES_MAX)) if file else None
    except OSError as error:
        raise ConfigError(f"[mqtt] {key}: cannot read {file}: {error.strerror}.") from None
    except ValueError as error:
        raise ConfigError(f"[mqtt] {key}: {file}: {error}.") from None


class MqttLogins:
    """The password file and the ACL file as they are now, or else as they last were valid."""

    def __init__(self, config: MqttConfig) -> None:
        """Raises ConfigError."""
        self._config = config
        self._loaded = self._version()
        self._passwords, self._acl = self._read()
        self._hashing = trio.Lock()
        self._failures: FIFOCache[tuple[str, int | None], TokenBucket] = FIFOCache(_BUCKETS_MAX)
        self.is_used: bool = bool(config.password_file or config.acl_file or config.allow_anonymous)
        """Whether a client without a token counts as a user, and not as the daemon's owner."""

    def _read(self) -> tuple[dict[str, PasswordHash], AclFile | None]:
        passwords = _parsed("password_file", self._config.password_file, parse_passwords)
        return passwords or {}, _parsed("acl_file", self._config.acl_file, AclFile)

    def _version(self) -> list[tuple[int, ...]]:
        try:
            found = [
                Path(each).expanduser().stat() for each in (self._config.password_file, self._config.acl_file) if each
            ]
        except OSError:
            return []
        return [(each.st_ino, each.st_mtime_ns, each.st_ctime_ns, each.st_size) for each in found]

    async def watch(self, on_change: Callable[[], None], counts: Counter[str]) -> None:
        """Reload changed files once they stop changing, since `mosquitto_passwd` rewrites them in place."""
        seen, failure = self._loaded, ""
        while self._config.password_file or self._config.acl_file:
            await trio.sleep(_POLL_S)
            before, seen = seen, self._version()
            if seen != before or seen == self._loaded:
                continue
            try:
                files = await threads.run_sync(self._read)
            except ConfigError as error:
                counts["login_reloads_failed"] += 1
                if failure != str(error):
                    _logger.warning("%s The previous logins and rules stay in use", error)
                failure = str(error)
                continue
            if seen == self._version():
                (self._passwords, self._acl), self._loaded, failure = files, seen, ""
                _logger.info("reloaded the logins and rules of MQTT clients")
                on_change()

    def hash_of(self, user: str) -> PasswordHash | None:
        """Return the user's entry in the password file."""
        return self._passwords.get(user)

    def rights(self, user: str, client_id: str) -> RightSet | None:
        """Return the rights of a user's client; None if the user cannot log in. The anonymous user is ""."""
        config = self._config
        if user:
            exists = user in self._passwords or config.tls_client_is_user
        else:
            exists = config.allow_anonymous or (self.is_used and not config.password_file)
        if not exists:
            return None
        return ALL_RIGHTS if self._acl is None else self._acl.rights(user, client_id).under(SitePrefix(config.prefix))

    async def user_of(self, name: str, password: bytes | None, host: str, *, needs_login: bool) -> str | None:
        """Return the user that a CONNECT proves, "" for an anonymous client, or None to refuse it."""
        config = self._config
        if name and config.password_file:
            return name if password is not None and await self._verify(name, password, host) else None
        return "" if config.allow_anonymous or not (needs_login or config.password_file) else None

    async def _verify(self, user: str, password: bytes, host: str) -> bool:
        """Hash in one thread. Failures are rate-limited by host, and by user and host, but lock nobody out."""
        while True:
            async with self._hashing:
                buckets = self._bucket((host, None), 20, 100), self._bucket((host, hash(user)), 1, 10)
                if not (wait_s := max(each.wait_s(trio.current_time()) for each in buckets)):
                    # An unknown user costs the same time as a known one.
                    entry = self.hash_of(user) or next(iter(self._passwords.values()), None)
                    is_right = False if entry is None else await threads.run_sync(entry.matches, password)
                    if is_right and entry == self.hash_of(user):
                        return True
                    for each in buckets:
                        each.spend()
                    return False
            await trio.sleep(wait_s)

    def _bucket(self, key: tuple[str, int | None], rate_per_s: float, burst: int) -> TokenBucket:
        bucket = self._failures[key] = self._failures.pop(key, TokenBucket(rate_per_s, burst))
        return bucket
