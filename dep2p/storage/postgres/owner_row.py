"""The one row of the table ``owner``: the lease, the epoch and the number of the last batch.

Each write locks this row first, and that lock orders all writers. Every setting ends with its transaction, so a pooler
may hand the connection to another program afterwards.
"""

import contextlib
from typing import Final, LiteralString

from psycopg.errors import InsufficientPrivilege
from psycopg.rows import TupleRow

from dep2p.storage.lease import StoreLease
from dep2p.storage.postgres.schema import Db, Schema
from dep2p.storage.shared_store import NODES_MAX, StoreOwner

TERMS_KEPT: Final = 1_000
_LOCK_WAIT_MS: Final = 1_000
_STALLED_S: Final = 2.0
"""Seconds after which a transaction that holds the row and waits for its client may be ended."""

_LOCAL: Final = """
set_config('lock_timeout', %(lock_ms)s, true) || set_config('synchronous_commit', %(sync)s, true)
    || set_config('idle_in_transaction_session_timeout', %(idle_ms)s, true) is not null
"""
"""SET LOCAL as a condition, which the server evaluates before it waits for the row. It saves a round trip a commit."""
_READ: Final = """
select epoch, holder, lease_s, extract(epoch from clock_timestamp() - renewed_at)::float8,
    extract(epoch from renewed_at)::float8,
    coalesce((select extract(epoch from since)::float8 from {s}.terms where terms.epoch = owner.epoch), 0),
    array(select peer from {s}.nodes where seen_at > clock_timestamp() - interval '1 day' order by seen_at desc
        limit %s)
from {s}.owner
"""
_END_STALLED: Final = """
select pg_terminate_backend(activity.pid) from pg_locks locks join pg_stat_activity activity on activity.pid = locks.pid
where locks.relation = %s::regclass and activity.datname = current_database()
    and locks.mode in ('RowExclusiveLock', 'RowShareLock') and locks.granted and activity.usename = current_user
    and activity.wait_event_type = 'Client'
    and activity.pid <> pg_backend_pid() and activity.xact_start < clock_timestamp() - %s * interval '1 second'
"""


def read_owner(db: Db, schema: Schema) -> StoreOwner:
    """Return the present owner."""
    row = db.execute(schema.qualify(_READ), (NODES_MAX,)).fetchone()
    term, holder, lease_s, silent_s, renewed_s, since_s, nodes = row or (0, "", 0.0, 0.0, 0.0, 0.0, [])
    return StoreOwner(
        term=term,
        peer=holder,
        silent_s=silent_s,
        renewed_unix_s=renewed_s,
        lease_s=lease_s,
        since_unix_s=since_s,
        nodes=tuple(sorted(nodes)),
    )


def end_stalled(db: Db, schema: Schema) -> None:
    """End the sessions that hold the row and wait for a client that is gone. The server undoes their transactions.

    A session that works, or waits for a standby, ends by itself. So does a stalled one, after a lease, where the role
    may not end sessions.
    """
    with contextlib.suppress(InsufficientPrivilege):
        db.execute(_END_STALLED, (f"{schema.quoted}.owner", _STALLED_S))


class OwnerRow:
    """One holder's writes to the row. They raise ``LockNotAvailable`` when another session keeps it for a second."""

    def __init__(self, schema: Schema, lease: StoreLease, *, is_synced: bool) -> None:
        self.term = 0
        """The epoch of this holder; 0 before `begin_term`."""
        self._schema = schema
        self._lease = lease
        self._since: TupleRow | None = None
        """When the term began. A server that has lost the term gives its number again, but not its time."""
        self._settings = {
            "lock_ms": str(_LOCK_WAIT_MS),
            "sync": "on" if is_synced else "off",
            "idle_ms": str(round(lease.lease_s * 1000)),
        }

    def _update(self, db: Db, change: LiteralString, condition: LiteralString = "true", **values: object) -> bool:
        query = f"update {{s}}.owner set {change} where epoch = %(term)s and {condition} and {_LOCAL}"
        return db.execute(self._schema.qualify(query), {**self._settings, "term": self.term, **values}).rowcount == 1

    def lock(self, db: Db) -> None:
        """Lock the row until the end of the transaction, whoever owns it."""
        db.execute(self._schema.qualify(f"select 1 from {{s}}.owner where {_LOCAL} for update"), self._settings)

    def begin_term(self, db: Db) -> int:
        """Become the holder, in the transaction that has locked the row. Returns the number of the last batch."""
        self.term, batch = self._schema.raise_epoch(db, self._lease.holder)
        change = "holder = %(holder)s, lease_s = %(lease_s)s, renewed_at = clock_timestamp()"
        self._update(db, change, holder=self._lease.holder, lease_s=self._lease.lease_s)
        db.execute(self._schema.qualify("delete from {s}.terms where epoch <= %s"), (self.term - TERMS_KEPT,))
        self._since = self._term_since(db)
        return batch

    def _term_since(self, db: Db) -> TupleRow | None:
        query = "select extract(epoch from since) from {s}.terms where epoch = %s"
        return db.execute(self._schema.qualify(query), (self.term,)).fetchone()

    def renew(self, db: Db) -> bool:
        """Renew the lease. False: the term has ended."""
        return self._update(db, "renewed_at = clock_timestamp()")

    def begin_batch(self, db: Db, number: int, *, after: int) -> bool:
        """Renew the lease and write a batch's number. False: the term has ended, or the server lacks ``after``."""
        change = "batch = %(number)s, renewed_at = clock_timestamp()"
        return self._update(db, change, "batch >= %(after)s", number=number, after=after)

    def touch(self, db: Db) -> None:
        """Write the row as it is, so that the commit waits for the standbys."""
        db.execute(self._schema.qualify(f"update {{s}}.owner set version = version where {_LOCAL}"), self._settings)

    def release(self, db: Db) -> None:
        """Let the next process take the store at once. Waits for no standby: a lost release only costs a lease."""
        self._update(db, "holder = ''", sync="local")

    def is_last_batch(self, db: Db, number: int) -> bool:
        """Whether this is the last batch that the term has written, also after the term has ended."""
        query = (
            "select coalesce((select batch from {s}.terms where epoch > %(term)s order by epoch limit 1), "
            "(select batch from {s}.owner where epoch = %(term)s))"
        )
        return db.execute(self._schema.qualify(query), {"term": self.term}).fetchone() == (number,)

    def is_behind(self, db: Db, acknowledged: int) -> bool:
        """Whether the server lacks this term, or a batch of it that was acknowledged."""
        term, batch = db.execute(self._schema.qualify("select epoch, batch from {s}.owner")).fetchone() or (0, 0)
        if term >= self.term + TERMS_KEPT:
            return False
        return batch < acknowledged or self._term_since(db) != self._since
