"""Finds the primary among the hosts of a Redis address, and waits for its replicas."""

import logging
import re
import ssl
from typing import Any, Final, NamedTuple, cast

import redis
from redis.backoff import NoBackoff
from redis.connection import AbstractConnection
from redis.retry import Retry

from dep2p.base.text.secret_text import SecretText
from dep2p.storage.redis.commands import RedisDb
from dep2p.storage.replication import address_of_each_host, ask_each, without_password

logger: logging.Logger = logging.getLogger("dep2p.storage")

_TIMEOUT_S: Final = 10.0
_ONE_OF_SEVERAL_S: Final = 3.0
"""After this many seconds of silence, the node checks the other hosts."""
_WAIT_MS: Final = 1_000


class _Primary(NamedTuple):
    """The state of a server that takes writes."""

    replication_id: str
    replaced_id: str
    """The replication id of the primary that it followed before its promotion."""
    written: tuple[int, int]
    """The term and the number of its last batch."""


class RedisServers:
    """The servers of one address. ``replicas``: those that must have a commit. Every method blocks."""

    def __init__(self, url: str, owner_key: str, replicas: int) -> None:
        self._urls = address_of_each_host(url)
        self._owner_key = owner_key
        self.replicas = replicas
        self._primary = ""
        self.is_replicated: bool = len(self._urls) > 1

    def connect(self) -> RedisDb:
        """Return a client of the primary, for one connection. Raises ``redis.ConnectionError``."""
        if not self.is_replicated:
            return client_of(self._urls[0])
        found, reasons = ask_each(self._urls, self._describe)
        if not found:
            raise redis.ConnectionError(f"no host is the primary ({reasons})")
        replaced = {each.replaced_id for each in found.values()}
        url = max(found, key=lambda each: (found[each].replication_id not in replaced, found[each].written))
        before, self._primary = self._primary, url
        if before and before != url:
            logger.warning("the primary of the queues is %s now", without_password(url))
        if not before and not self.replicas:
            logger.warning("a promotion in Redis may lose what the queues acknowledged: set [queues] replicas")
        return client_of(url, _ONE_OF_SEVERAL_S)

    def _describe(self, url: str) -> _Primary | str:
        with client_of(url, _ONE_OF_SEVERAL_S) as db:
            info = db.info("replication")
            if info["role"] != "master":
                return "a replica"
            if int(str(info["connected_slaves"])) < self.replicas:
                return f"has {info['connected_slaves']} replicas, and [queues] replicas is {self.replicas}"
            return _Primary(str(info["master_replid"]), str(info["master_replid2"]), self.written(db))

    def written(self, db: RedisDb) -> tuple[int, int]:
        """Return the term and the number of the last batch that a server has."""
        term, batch = db.hmget(self._owner_key, "epoch", "batch")
        return int(term or 0), int(batch or 0)

    def confirm(self, db: RedisDb) -> None:
        """Wait until the replicas have all up to the connection's last write. Raises ``redis.ConnectionError``, since
        a primary without its replicas may have been replaced."""
        if not self.replicas:
            return
        try:
            count = db.wait(self.replicas, _WAIT_MS)
        except redis.ResponseError as error:  # it has become a replica; the write may have reached the new primary
            raise redis.ConnectionError(str(error)) from None
        if count < self.replicas:
            raise redis.ConnectionError(
                f"only {count} replicas confirmed the commit, but [queues] replicas needs {self.replicas}"
            )


def client_of(url: str, timeout_s: float = _TIMEOUT_S) -> RedisDb:
    """Return a client that connects once, at its first command, and sends nothing twice.

    The driver would reconnect silently, and WAIT covers only the writes of its own connection.
    """
    is_used = False

    def greet(connection: AbstractConnection) -> None:
        nonlocal is_used
        if is_used:
            raise redis.ConnectionError("the connection was lost")
        is_used = True
        connection.on_connect()  # type: ignore[no-untyped-call]

    # Python's strict mode refuses a CA that a plain `openssl req -x509` has made, which redis-cli accepts.
    tls = {"ssl_exclude_verify_flags": [ssl.VERIFY_X509_STRICT]} if url.startswith("rediss:") else {}
    client = redis.Redis.from_url(
        url,
        max_connections=1,
        retry=Retry(NoBackoff(), 0),
        socket_timeout=timeout_s,
        socket_connect_timeout=min(5.0, timeout_s),
        redis_connect_func=greet,
        **tls,
    )
    return cast("RedisDb", client)


def check_parameters(db: RedisDb, url: str) -> None:
    """Raises ``ValueError`` for a parameter of the address that the driver does not know. Connects to nothing."""
    pool = cast(Any, db.connection_pool)
    try:
        pool.connection_class(**pool.connection_kwargs)
    except TypeError as error:
        found = re.search(r"unexpected keyword argument '(.*?)'", str(error))
        name = found[1] if found else ""
        # What follows a password among the parameters may be the rest of it, behind a raw "&".
        is_shown = name and not SecretText("?" + url.partition("?")[2].partition(f"{name}=")[0]).has_password
        what = f"the parameter {name[:80]!r}" if is_shown else "a parameter"
        remedy = (
            "begin the address with rediss://" if name.startswith("ssl") and url.startswith("redis:") else "remove it"
        )
        raise ValueError(f"the address of the store has {what}, which Redis' driver does not know: {remedy}") from None
