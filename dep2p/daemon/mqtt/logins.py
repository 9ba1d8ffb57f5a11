"""The clients that have no token: users of the password file, holders of certificates, and anonymous ones."""

import logging
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Final

import trio
from cachetools import FIFOCache

from dep2p.base.files.bounded_files import read_text
from dep2p.base.seams import threads
from dep2p.base.token_bucket import TokenBucket
from dep2p.config.mqtt import MqttConfig
from dep2p.config.mqtt_tables import MqttListenerConfig
from dep2p.errors import ConfigError
from dep2p.protocols.mqtt.acl import AclFile
from dep2p.protocols.mqtt.passwords import USER_PREFIX, PasswordHash, parse_passwords
from dep2p.protocols.mqtt.prefix import SitePrefix
from dep2p.protocols.rights.right_set import ALL_RIGHTS, RightSet

_logger = logging.getLogger("dep2p.daemon.mqtt")
_FILE_BYTES_MAX: Final = 16_777_216
_POLL_S: Final = 1.0
_BUCKETS_MAX: Final = 16_384


class _WatchedFile[T]:
    """A file as it is now, or else as it last was valid. An error in one file holds up no other."""

    def __init__(self, key: str, file: str, parse: Callable[[str], T]) -> None:
        """Raises ConfigError."""
        self._key, self._file, self._parse = key, file, parse
        self._loaded = self._version()
        self.content: T | None = self._read() if file else None

    def _read(self) -> T:
        try:
            return self._parse(read_text(Path(self._file).expanduser(), _FILE_BYTES_MAX))
        except OSError as error:
            raise ConfigError(f"[mqtt] {self._key}: cannot read {self._file}: {error.strerror}.") from None
        except ValueError as error:
            raise ConfigError(f"[mqtt] {self._key}: {self._file}: {error}.") from None

    def _version(self) -> tuple[int, ...]:
        try:
            found = Path(self._file).expanduser().stat()
        except OSError:
            return ()
        return found.st_ino, found.st_mtime_ns, found.st_ctime_ns, found.st_size

    async def watch(self, on_change: Callable[[], None], counts: Counter[str]) -> None:
        """Reload it once it stops changing, since `mosquitto_passwd` rewrites it in place."""
        seen, failure = self._loaded, ""
        while self._file:
            await trio.sleep(_POLL_S)
            before, seen = seen, self._version()
            if seen != before or seen == self._loaded:
                continue
            try:
                content = await threads.run_sync(self._read)
            except ConfigError as error:
                counts["login_reloads_failed"] += 1
                if failure != str(error):
                    _logger.warning("%s Its previous content stays in use", error)
                failure = str(error)
                continue
            if seen == self._version():
                self.content, self._loaded, failure = content, seen, ""
                _logger.info("reloaded %s for MQTT clients", self._file)
                on_change()


def _scope_of(site: MqttConfig, listener: MqttListenerConfig) -> str:
    """Listeners with the same files and prefix have the same users. The first of them names those."""
    files = listener.password_file, listener.acl_file
    if files == (site.password_file, site.acl_file) and not listener.prefix:
        return USER_PREFIX
    alike = (each for each in site.listeners if (each.password_file, each.acl_file) == files)
    return f"{next(each.name for each in alike if each.prefix == listener.prefix)}/{USER_PREFIX}"


class MqttLogins:
    """The logins of a listener in the list, or else those of [mqtt] itself."""

    def __init__(self, site: MqttConfig, listener: MqttListenerConfig | None = None) -> None:
        """Raises ConfigError."""
        self._config = config = listener or site
        self._prefix = SitePrefix(site.prefix)
        self._passwords = _WatchedFile("password_file", config.password_file, parse_passwords)
        self._acl = _WatchedFile("acl_file", config.acl_file, AclFile)
        self._hashing = trio.Lock()
        self._failures: FIFOCache[tuple[str, int | None], TokenBucket] = FIFOCache(_BUCKETS_MAX)
        self.scope: str = USER_PREFIX if listener is None else _scope_of(site, listener)
        """What precedes a user's name in its login."""
        self.mount: str = "" if listener is None else listener.prefix
        has_login_settings = config.password_file or config.acl_file or config.allow_anonymous
        self.is_used: bool = bool(listener or has_login_settings)
        """Whether a client without a token counts as a user, and not as the daemon's owner."""

    async def watch(self, on_change: Callable[[], None], counts: Counter[str]) -> None:
        """Reload changed files, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._passwords.watch, on_change, counts)
            nursery.start_soon(self._acl.watch, on_change, counts)

    @property
    def _hashes(self) -> dict[str, PasswordHash]:
        return self._passwords.content or {}

    def hash_of(self, user: str) -> PasswordHash | None:
        """Return the user's entry in the password file."""
        return self._hashes.get(user)

    def rights(self, user: str, client_id: str, *, owns_id: bool) -> RightSet | None:
        """Return the rights of a user's client; None if the user cannot log in. The anonymous user is ""."""
        config = self._config
        if user:
            exists = user in self._hashes or config.tls_client_is_user
        else:
            exists = config.allow_anonymous or (self.is_used and not config.password_file)
        if not exists:
            return None
        acl = self._acl.content
        return ALL_RIGHTS if acl is None else acl.rights(user, client_id, owns_id=owns_id).under(self._prefix)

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
                    entry = self.hash_of(user) or next(iter(self._hashes.values()), None)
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
