"""Makes a queue store from its address. It imports the drivers of servers only when they are needed."""

import re
from typing import Final
from urllib.parse import urlsplit

from dep2p.base.files.formats import STORE_SCHEMES
from dep2p.base.loading.distributions import extra_advice
from dep2p.base.text.database_urls import without_driver
from dep2p.base.text.secret_text import SecretText
from dep2p.errors import StoreError
from dep2p.storage.address_checks import refuse_ignored_part
from dep2p.storage.losses import OnLoss, log_loss
from dep2p.storage.queue_store import QueueStore
from dep2p.storage.replication import HOSTS_MAX, address_of_each_host
from dep2p.storage.shared_store import LEASE_S, SharedStores
from dep2p.storage.sqlite.store import Sync

_RAW: Final = re.compile(r"[/?#\[\]\s@]|:.*:|%(?![0-9a-fA-F]{2})")
"""Characters that must be encoded in a user's name or password."""
_PARAMETERS: Final = re.compile(r"(?:[\w-]+=(?:[^\s&%]|%(?!00)[0-9a-fA-F]{2})*(?:&|\Z))+")
"""Well-formed parameters. A driver quotes a malformed one, which may be a part of a password."""


def open_url(
    url: str, sync: Sync, replicas: int = 0, *, lease_s: float = LEASE_S, on_loss: OnLoss = log_loss
) -> QueueStore:
    """Make a store on a server, which is not opened. ``replicas``: further servers that must have each commit.

    Raises ``ValueError`` for an unknown scheme or a malformed address (whose text may hold a password and is never
    shown), StoreError without its driver.
    """
    url = without_driver(url)
    scheme = url.partition("://")[0]
    is_synced = sync == "always"
    if scheme in STORE_SCHEMES:
        _check_address(scheme, url)
    if scheme in ("postgresql", "postgres"):
        try:
            from dep2p.storage.postgres.primary import PostgresServers
            from dep2p.storage.postgres.store import PostgresStore
        except ImportError:
            raise _no_driver("PostgreSQL", "postgres") from None
        return PostgresStore(PostgresServers(url, replicas), is_synced=is_synced, lease_s=lease_s, on_loss=on_loss)
    if scheme in ("redis", "rediss"):
        try:
            from dep2p.storage.redis.store import RedisStore
        except ImportError:
            raise _no_driver("Redis", "redis") from None
        return RedisStore(url, is_synced=is_synced, replicas=replicas, lease_s=lease_s, on_loss=on_loss)
    if scheme in ("mysql", "mariadb"):
        if replicas:
            raise ValueError("[queues] replicas needs a store in PostgreSQL or Redis")
        try:
            from dep2p.storage.mysql.store import MysqlStore
        except ImportError:
            raise _no_driver("MySQL", "mysql") from None
        return MysqlStore(url, is_synced=is_synced, lease_s=lease_s, on_loss=on_loss)
    raise ValueError(f"{scheme}:// is not a store: use memory, a path, postgresql://…, mysql://… or redis://…")


def open_shared(
    url: str, sync: Sync, peer: str, *, replicas: int = 0, lease_s: float = LEASE_S, on_loss: OnLoss = log_loss
) -> SharedStores:
    """Make the same store, shared by several nodes, as the node ``peer`` sees it; not connected.

    Raises ``ValueError`` for any other kind of store, or a malformed address; StoreError without its driver.
    """
    url = without_driver(url)
    scheme = url.partition("://")[0]
    if scheme not in ("postgresql", "postgres"):
        raise ValueError(
            'nodes that stand by for each other share a store in PostgreSQL: set store = "postgresql://…" in '
            "[queues] on each of them, or standby = false"
        )
    _check_address(scheme, url)
    try:
        from dep2p.storage.postgres.shared_store import PostgresStores
    except ImportError:
        raise _no_driver("PostgreSQL", "postgres") from None
    return PostgresStores(url, peer, is_synced=sync == "always", lease_s=lease_s, on_loss=on_loss, replicas=replicas)


def _check_address(scheme: str, url: str) -> None:
    """Refuse addresses that a driver would quote in its errors, with the password in them, or would misread."""
    rest = url.partition("://")[2]
    who, at, where = rest.rpartition("@")
    hosts = address_of_each_host(f"{scheme}://{where}")
    if len(hosts) > HOSTS_MAX:
        raise ValueError(f"the address of the store names {len(hosts)} hosts: name at most {HOSTS_MAX}")
    try:
        is_right = not (at and _RAW.search(who)) and all(urlsplit(each).port != 0 for each in hosts)
    except ValueError:  # reading the port checks it
        is_right = False
    if not is_right or (SecretText(where).has_password and not _PARAMETERS.fullmatch(where.partition("?")[2])):
        raise ValueError(
            f"the address of the store, {scheme}://…, is malformed (it is not shown: it may hold a password). Write "
            f"{scheme}://USER:PASSWORD@HOST:PORT/NAME, and @ : / ? # % & and spaces in a password as %40 %3A %2F %3F "
            "%23 %25 %26 %20"
        )
    refuse_ignored_part(url)


def _no_driver(name: str, extra: str) -> StoreError:
    return StoreError(f"queues in {name} need its driver: {extra_advice(extra)}")
