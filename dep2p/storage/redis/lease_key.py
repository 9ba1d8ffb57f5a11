"""The hash ``lease`` of a store in Redis: its format, its holder, the epoch and the number of the last batch."""

import logging

import msgspec

from dep2p.base.files.formats import QUEUES_REDIS
from dep2p.base.system.clocks import boot_s
from dep2p.errors import StoreLockedError
from dep2p.storage.conversion import report_conversion
from dep2p.storage.lease import StoreLease, in_use, wait_until_free
from dep2p.storage.redis.commands import RedisDb
from dep2p.storage.redis.scripts import MARK, RELEASE, RENEW, TAKE
from dep2p.storage.shared_store import StoreOwner

logger: logging.Logger = logging.getLogger("dep2p.storage")


class LeaseKey:
    """One holder's use of the hash. Every method blocks, and raises ``redis.RedisError``."""

    def __init__(self, prefix: str, location: str, lease: StoreLease) -> None:
        self.name: str = prefix + "lease"
        self.place: str = f"{location} (prefix {prefix})"
        self.term: int = 0
        """The epoch of this holder; 0 before `take`."""
        self._prefix = prefix
        self._lease = lease

    def prepare(self, db: RedisDb) -> None:
        """Check the format, or write it. Raises LaterReleaseError, and StoreLockedError while an earlier release has
        the store."""
        version, reader = db.hmget(self.name, "format", "oldest_reader")
        if version is not None:
            QUEUES_REDIS.check(f"the store in {self.place}", int(version), (reader or b"").decode(errors="replace"))
            return
        old = self._prefix + "owner"
        client = (db.hget(old, "client") or b"").decode() if db.type(old) == b"hash" else ""
        answer: object = b"in use"
        if not _is_connected(db, client):
            answer = db.eval(MARK, 1, self._prefix, client, QUEUES_REDIS.version, QUEUES_REDIS.oldest_reader)
        if answer == b"in use":
            raise StoreLockedError(
                f"the queues in {self.place} are in use by another process, of an earlier dep2p: stop it first"
            )
        if answer == b"converted":
            logger.warning(
                "converted the queues in %s to format %d, which needs dep2p %s or later. Only the key owner has "
                "changed; the old one is kept as owner_before",
                self.place,
                QUEUES_REDIS.version,
                QUEUES_REDIS.oldest_reader,
            )

    def read(self, db: RedisDb) -> StoreOwner:
        """Return the present owner."""
        term, holder, renewed_us, lease_s = db.hmget(self.name, "epoch", "holder", "renewed_us", "lease_s")
        seconds, microseconds = db.time()
        renewed_s = int(renewed_us or 0) / 1e6
        return StoreOwner(
            term=int(term or 0),
            peer=(holder or b"").decode(),
            silent_s=seconds + microseconds / 1e6 - renewed_s,
            renewed_unix_s=renewed_s,
            lease_s=float(lease_s or 0),
        )

    def take(self, db: RedisDb) -> int:
        """Become the holder once the last one may be replaced. Returns the number of the last batch. Raises
        StoreLockedError."""
        last = wait_until_free(lambda: self.read(db), self.place)
        asked_s, lease = boot_s(), self._lease
        terms = (last.term, round(last.renewed_unix_s * 1e6), lease.holder, lease.lease_s)
        taken = db.eval(TAKE, 1, self._prefix, *terms, QUEUES_REDIS.version, QUEUES_REDIS.oldest_reader)
        if not taken:
            raise in_use(self.place)
        self.term, batch, version = msgspec.convert(taken, tuple[int, int, int])
        if version < QUEUES_REDIS.version:
            report_conversion(self.place, QUEUES_REDIS, version)
        lease.renewed(asked_s)
        return batch

    def renew(self, db: RedisDb) -> bool:
        """Renew the lease in the server. False: the term has ended."""
        return bool(db.eval(RENEW, 1, self._prefix, self.term))

    def exists(self, db: RedisDb) -> bool:
        """Whether the server still has the lease."""
        return db.hget(self.name, "epoch") is not None

    def release(self, db: RedisDb) -> None:
        """Let the next process take the store at once."""
        db.eval(RELEASE, 1, self._prefix, self.term)


def _is_connected(db: RedisDb, client: str) -> bool:
    """Whether the connection is open by which dep2p 0.1 or 0.2 owns a store. ``client``: ``RUN_ID:CLIENT_ID``."""
    run_id, _, client_id = client.partition(":")
    return bool(
        client_id and run_id == db.info("server")["run_id"] and db.execute_command("CLIENT", "LIST", "ID", client_id)
    )
