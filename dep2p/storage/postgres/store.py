"""A queue store in PostgreSQL: psycopg in the writer's thread, one transaction a batch.

The owner holds a lease (owner_row.py); every commit checks its epoch and writes its own number, so that an owner that
lost its connection neither writes over another's work nor takes a commit whose answer was lost for one that failed.
The connection holds no state: the store works behind a pooler in transaction mode.
"""

import contextlib
import itertools
import logging
import time
from collections.abc import Callable
from typing import Final, TypeVar

import psycopg
from psycopg.rows import TupleRow

from dep2p.errors import StoreError, StoreFullError, StoreLockedError, StoreUnknownError
from dep2p.operating_system import boot_s
from dep2p.protocols.queues.range_set import Ranges, joined
from dep2p.protocols.queues.records import (
    Cursor,
    CursorChange,
    DeadLetterRow,
    MessageRow,
    PartitionRecord,
    StateRow,
    StoreBatch,
    StoreStatistics,
)
from dep2p.storage.lease import StoreLease, in_use, taken_over, wait_until_free
from dep2p.storage.postgres.check import check_server
from dep2p.storage.postgres.owner_row import OwnerRow, end_stalled, read_owner
from dep2p.storage.postgres.primary import PostgresServers, synchronous_standbys
from dep2p.storage.postgres.schema import Db, Schema
from dep2p.storage.queue_store import GAPS_CHANNEL, no_wait
from dep2p.storage.replication import behind
from dep2p.storage.sequence_check import check_numbers
from dep2p.storage.server_check import ServerFinding, ServerFindings
from dep2p.storage.shared_store import LEASE_S, StoreOwner

logger: logging.Logger = logging.getLogger("dep2p.storage")

RECONNECT_S: Final = 15.0
"""Seconds for which a call waits for a server that went away."""
_CLAIM_TRIES: Final = 4
"""Seconds, about, for which a new owner waits for a transaction of the last one."""
_SIZE_S: Final = 60.0
"""Seconds between two looks at the size of the tables."""
_STARTING: Final = "starting up"
"""A part of the message of a server that is not ready; the driver gives no code for it."""
_TRIM_ROWS: Final = 4_000
"""Messages removed from the log in one commit; more of them go with later ones, so that no commit stalls."""

T = TypeVar("T")


class PostgresStore:
    """A queue store in a schema of a database. ``is_synced``: a commit is on the server's disk when it returns."""

    is_durable = True

    def __init__(
        self,
        servers: str | PostgresServers,
        *,
        schema: str = "dep2p",
        is_synced: bool = True,
        lease_s: float = LEASE_S,
        peer: str = "",
    ) -> None:
        self._servers = PostgresServers(servers) if isinstance(servers, str) else servers
        self._schema = Schema(schema, self._servers.location)
        self._sql = self._schema.qualify
        self._lease = StoreLease(lease_s, peer)
        self._row = OwnerRow(self._schema, self._lease, is_synced=is_synced)
        self._is_synced = is_synced
        self._db: Db | None = None
        self._is_open = False
        self._batch = 0
        self._acknowledged = 0
        """The number of the last batch that is known to be written."""
        self._is_unconfirmed = False
        """The server has the last commit, and its standbys may not."""
        self._last: dict[int, int] = {}
        """The last number that was ever given, by partition."""
        self._trimmed: dict[int, int] = {}
        self._trims: dict[int, int] = {}
        """The last number that has left the log, for partitions with such messages still in the tables."""
        self._doubt: StoreBatch | None = None
        """The batch that may have been written, under the last number."""
        self._size_bytes = 0
        self._size_s = 0.0
        """The time of the next look at the size."""
        self._commits = self._rows = 0
        self.on_wait = no_wait
        self.location: str = self._servers.location
        """The place of the store, human-readable, without its password."""
        self.findings = ServerFindings(self.location)

    # Life

    @property
    def term(self) -> int:
        """The number of this term; 0 before `open`."""
        return self._row.term

    def is_held(self) -> bool:
        """See `OwnedStore`."""
        return self._lease.is_held()

    def open(self) -> None:
        """Connect, make missing tables, take the lease. Raises StoreError, StoreLockedError."""
        try:
            db = self._db = connect_first(self._servers)
            db.add_notice_handler(self._on_warning)
            self.findings.require(check_server(db, self._schema))
            self._schema.prepare(db)
            self._check_standbys(db, warn=self._servers.is_replicated)
            self._take(db, self._last_owner(db))
            self._is_open = True
            self._confirm(db)
            self._know_partitions(db)
            self._look_at_size()
        except psycopg.Error as error:
            self.close()
            raise self._explain(error) from None
        except BaseException:
            self.close()
            raise

    def inspect(self) -> list[ServerFinding]:
        """See `ServerStore`."""
        try:
            with contextlib.closing(self._servers.connect()) as db:
                return check_server(db, self._schema)
        except psycopg.Error as error:
            raise self._explain(error) from None

    def _last_owner(self, db: Db) -> StoreOwner:
        """Return the owner to replace."""
        return wait_until_free(lambda: read_owner(db, self._schema), self._schema.place)

    def _check_replaceable(self, last: StoreOwner, now: StoreOwner) -> None:
        """Raise StoreLockedError unless ``last`` may still be replaced."""
        if now.term != last.term or (now.peer and not now.is_same_renewal(last)):
            raise self._in_use(now)

    def _take(self, db: Db, last: StoreOwner) -> None:
        """Begin a term. A transaction in which the last owner stopped is ended first."""
        for _ in range(_CLAIM_TRIES):
            asked_s = boot_s()
            try:
                with db.transaction():
                    self._row.lock(db)
                    self._check_replaceable(last, read_owner(db, self._schema))
                    self._batch = self._acknowledged = self._row.begin_term(db)
            except psycopg.errors.LockNotAvailable:
                self._check_replaceable(last, read_owner(db, self._schema))
                end_stalled(db, self._schema)
            else:
                self._lease.renewed(asked_s)
                return
        raise self._in_use(last)  # its commit is still under way in the server

    def _in_use(self, owner: StoreOwner) -> StoreLockedError:
        return in_use(self._schema.place)

    def _know_partitions(self, db: Db) -> None:
        rows = db.execute(
            self._sql(
                "select partition, last_seq, trimmed, exists(select 1 from {s}.messages m "
                "where m.partition = p.partition "
                "and m.seq <= p.trimmed) from {s}.partitions p"
            )
        ).fetchall()
        self._last = {partition: last_seq for partition, last_seq, _trimmed, _rest in rows}
        self._trimmed = {partition: trimmed for partition, _last, trimmed, _rest in rows}
        self._trims = {partition: trimmed for partition, _last, trimmed, rest in rows if rest}

    def _reconnect(self) -> Db:
        db = self._servers.connect()
        db.add_notice_handler(self._on_warning)
        try:
            if self._row.is_behind(db, self._acknowledged):
                self._refuse_behind()
        except BaseException:
            db.close()
            raise
        return db

    def _refuse_behind(self) -> None:
        if self._is_synced:
            raise behind(self.location)
        logger.warning("the queues in %s have lost their last commits, as [queues] sync allows", self.location)

    def _on_warning(self, warning: psycopg.errors.Diagnostic) -> None:
        # A commit whose wait for the standby is cancelled succeeds, with a warning.
        if warning.source_function == "SyncRepWaitForLSN":
            self._is_unconfirmed = True

    def _confirm(self, db: Db) -> None:
        """Wait until the standbys have all that the server has: a new commit is behind it in the server's log."""
        while self._is_unconfirmed:
            self._is_unconfirmed = False
            self._check_standbys(db)
            self._row.touch(db)

    def _check_standbys(self, db: Db, *, warn: bool = False) -> None:
        """Raises StoreError when commits wait for fewer standbys than they must. The setting can change at any time."""
        wanted = self._servers.replicas
        if not wanted and not warn:
            return
        (names,) = db.execute("select current_setting('synchronous_standby_names', true)").fetchone() or ("",)
        count = synchronous_standbys(names or "")
        if count < wanted:
            error = StoreError(
                f"the primary of {self.location} waits for {count} standbys, and [queues] replicas is {wanted}: "
                "set synchronous_standby_names there"
            )
            error.is_away = True
            raise error
        if not count:
            logger.warning(
                "a promotion may lose what the queues in %s acknowledged: set synchronous_standby_names there, and "
                "[queues] replicas here",
                self.location,
            )

    def close(self) -> None:
        """Release the lease and disconnect. Idempotent."""
        was_open, self._is_open = self._is_open, False
        self._lease.end()
        db, self._db = self._db, None
        if db is not None:
            with contextlib.suppress(psycopg.Error), contextlib.closing(db):
                if was_open:
                    self._row.release(db)

    def _call(self, step: Callable[[Db], T]) -> T:
        """Do a step again for as long as the server is away, or a lost connection still holds the owner's row."""
        until_s = time.monotonic() + RECONNECT_S
        is_blocked = False
        while True:
            if not self._is_open:
                raise StoreError(f"the queues' store in {self.location} is closed")
            try:
                if self._db is None or self._db.closed:
                    self._db = self._reconnect()
                if is_blocked:
                    end_stalled(self._db, self._schema)
                return step(self._db)
            except psycopg.Error as error:
                is_blocked = isinstance(error, psycopg.errors.LockNotAvailable)
                is_away = is_blocked or self._db is None or self._db.closed
                if not is_away or time.monotonic() >= until_s:
                    explained = self._explain(error)
                    explained.is_away = is_away
                    raise explained from None
                time.sleep(0.1)

    def _explain(self, error: psycopg.Error) -> StoreError:
        text = " ".join(str(error).split())
        if isinstance(error, (psycopg.errors.DiskFull, psycopg.errors.OutOfMemory)):
            return StoreFullError(f"no room for the queues in {self.location}: {text}. Free some space there")
        explained = StoreError(f"the queues in {self.location}: {text}. Check that the server runs and its address")
        explained.is_about_batch = isinstance(error, (psycopg.IntegrityError, psycopg.DataError))
        return explained

    # Reading

    def load(self) -> dict[str, bytes]:
        """All definitions."""
        return self._call(
            lambda db: dict(db.execute(self._sql("select key, value from {s}.definitions order by key")).fetchall())
        )

    def load_partition(self, partition: int) -> PartitionRecord:
        """All of a partition but its messages."""
        return self._call(lambda db: self._load_partition(db, partition))

    def _load_partition(self, db: Db, partition: int) -> PartitionRecord:
        of = (partition,)
        row = db.execute(
            self._sql("select last_seq, trimmed, items, bytes from {s}.partitions where partition = %s"), of
        ).fetchone()
        record = PartitionRecord(*row) if row is not None else PartitionRecord()
        if partition in self._trims:  # some of them are being removed
            count, size = db.execute(
                self._sql(
                    "select count(*), coalesce(sum(length(body)), 0) from {s}.messages where partition = %s "
                    "and seq <= %s"
                ),
                (partition, self._trims[partition]),
            ).fetchone() or (0, 0)
            record.messages -= int(count)
            record.bytes -= int(size)
        for channel, ack_floor, delivered_up_to, last in db.execute(
            self._sql(
                "select channel, floor, handed_out, coalesce(id, 0) "
                "from {s}.cursors left join {s}.last_dead using (channel) "
                "where partition = %s order by channel"
            ),
            of,
        ):
            record.cursors[channel] = Cursor(ack_floor, delivered_up_to)
            record.done[channel] = []
            record.states[channel] = []
            record.last_dead_id[channel] = last
        for channel, ranges in itertools.groupby(
            db.execute(
                self._sql("select channel, low, high from {s}.done where partition = %s order by channel, low"), of
            ).fetchall(),
            key=lambda row: row[0],
        ):
            record.done[channel] = joined((low, high) for _channel, low, high in ranges)
        record.gaps = record.done.pop(GAPS_CHANNEL, [])
        for state in db.execute(
            self._sql(
                "select channel, partition, seq, attempts, due_us, history from {s}.states where partition = %s "
                "order by channel, seq"
            ),
            of,
        ):
            record.states[state[0]].append(StateRow(*state))
        return record

    def scan(self, partition: int, from_seq: int, *, items_max: int, bytes_max: int) -> list[MessageRow]:
        """Messages from ``from_seq`` on."""
        query = self._sql(
            "select partition, seq, meta, body from (select *, sum(length(body)) over (order by seq) as total, "
            "row_number() over (order by seq) as place from (select * from {s}.messages where partition = %s "
            "and seq >= %s "
            "order by seq limit %s) as next) as summed where total <= %s or place = 1 order by seq"
        )
        from_seq = max(from_seq, self._trimmed.get(partition, 0) + 1)
        values = (partition, from_seq, items_max, bytes_max)
        return self._call(lambda db: [MessageRow(*row) for row in db.execute(query, values, binary=True)])

    def get(self, partition: int, seqs: list[int]) -> list[MessageRow]:
        """These messages."""
        query = self._sql(
            "select partition, seq, meta, body from {s}.messages where partition = %s and seq = any(%s) order by seq"
        )
        seqs = [seq for seq in seqs if seq > self._trimmed.get(partition, 0)]
        return self._call(lambda db: [MessageRow(*row) for row in db.execute(query, (partition, seqs), binary=True)])

    def scan_dead_letters(self, channel: int, after_id: int, *, items_max: int) -> list[DeadLetterRow]:
        """Dead letters behind an id."""
        query = self._sql(
            "select channel, id, partition, seq, died_us, attempts, meta, body, history from {s}.dead "
            "where channel = %s and id > %s order by id limit %s"
        )
        return self._call(lambda db: [DeadLetterRow(*row) for row in db.execute(query, (channel, after_id, items_max))])

    def count_dead_letters(self, channel: int) -> int:
        """How many dead letters there are."""
        row = self._call(
            lambda db: db.execute(self._sql("select count(*) from {s}.dead where channel = %s"), (channel,)).fetchone()
        )
        return 0 if row is None else int(row[0])

    # Writing

    def check(self, batch: StoreBatch) -> None:
        """Raises what `commit` would raise."""

        check_numbers(batch.appends, self._last)

        def step(db: Db) -> None:
            with db.transaction(force_rollback=True):
                self._row.lock(db)
                self._write(db, batch)

        self._call(step)

    def commit(self, batch: StoreBatch) -> None:
        """Write the batch in one transaction, with its number."""
        self.on_wait()  # nearly all the time it waits for an answer
        self._commit(batch)
        self._commits += 1
        self._rows += len(batch.appends)

    def tidy_in_s(self) -> float | None:
        """Return when `tidy` has work to do."""
        return 0.0 if self._trims else max(0.0, min(self._lease.renewal_in_s, self._size_s - time.monotonic()))

    def tidy(self) -> None:
        """Remove some trimmed messages, renew the lease, or look at the size."""
        if self._trims:
            self._commit(StoreBatch())
        elif self._lease.renewal_in_s:
            self._look_at_size()
            self.findings.note(self._call(lambda db: check_server(db, self._schema)))
        else:
            self._call(self._renew)

    def _renew(self, db: Db) -> None:
        """Renew without a batch's number: a replica that lacks only renewals has lost nothing."""
        asked_s = boot_s()
        self._check_standbys(db)
        if not self._row.renew(db):
            raise self._lost(db)
        self._confirm(db)
        self._lease.renewed(asked_s)

    def _commit(self, batch: StoreBatch) -> None:
        last = check_numbers(batch.appends, self._last)
        is_again = self._doubt is batch
        if not is_again:
            self._batch += 1  # each number is used once, even for a failed batch
        number, self._doubt = self._batch, None

        def step(db: Db) -> dict[int, int]:
            self._check_standbys(db)
            trims = write(db)
            self._confirm(db)
            return trims

        def write(db: Db) -> dict[int, int]:
            nonlocal is_again
            self._is_unconfirmed = is_again  # a server shows a commit whose wait for the standbys was cut short
            if is_again:  # the lost session may still wait for the standbys, with its commit hidden
                self._row.lock(db)
                if self._row.is_last_batch(db, number):
                    return {**self._trims, **batch.trims}  # the batch was written; only the answer was lost
            is_again, asked_s = True, boot_s()
            with db.transaction():
                # Behind a pooler the server can change without a new connection, so each batch checks for a loss.
                if not self._row.begin_batch(db, number, after=self._acknowledged if self._is_synced else 0):
                    raise self._lost(db)
                trims = self._write(db, batch)
            if not self._is_unconfirmed:
                self._lease.renewed(asked_s)
            return trims

        try:
            self._trims = self._call(step)
        except StoreError as error:
            if is_again and error.is_away:
                self._doubt = batch
                raise StoreUnknownError(f"whether this was written is not known: {error}") from None
            raise
        self._acknowledged = number
        self._last.update(last)
        for partition, up_to in batch.trims.items():
            self._trimmed[partition] = max(self._trimmed.get(partition, 0), up_to)
            self._last[partition] = max(self._last.get(partition, 0), up_to)
        for partition in batch.partitions_removed:
            for numbers in (self._last, self._trimmed, self._trims):
                numbers.pop(partition, None)

    def _lost(self, db: Db) -> StoreLockedError:
        """Return the error for a term that has ended. Raises for a server that has lost commits."""
        self._lease.end()
        if self._row.is_behind(db, self._acknowledged):
            self._refuse_behind()
        return self._replaced_by(read_owner(db, self._schema))

    def _replaced_by(self, owner: StoreOwner) -> StoreLockedError:
        return taken_over(self._schema.place)

    def _write(self, db: Db, batch: StoreBatch) -> dict[int, int]:
        """Write a batch. Returns the trims that are not complete."""
        with db.cursor() as cursor:
            for key, value in batch.definitions.items():
                if value is None:
                    cursor.execute(self._sql("delete from {s}.definitions where key = %s"), (key,))
                else:
                    cursor.execute(
                        self._sql(
                            "insert into {s}.definitions values(%s, %s) "
                            "on conflict(key) do update set value = excluded.value"
                        ),
                        (key, value),
                    )
            if batch.appends:
                self._append(cursor, batch.appends)
            for place, change in batch.cursors.items():
                self._move(cursor, place, change)
            if batch.dead_added:
                cursor.executemany(
                    self._sql("insert into {s}.dead values(%s,%s,%s,%s,%s,%s,%s,%s,%s) on conflict do nothing"),
                    batch.dead_added,
                )
                cursor.executemany(
                    self._sql(
                        "insert into {s}.last_dead values(%s,%s) on conflict(channel) do update "
                        "set id = greatest(last_dead.id, excluded.id)"
                    ),
                    [(row.channel, row.id) for row in batch.dead_added],
                )
            if batch.dead_removed:
                cursor.executemany(self._sql("delete from {s}.dead where channel = %s and id = %s"), batch.dead_removed)
            for partition, gaps in batch.gaps.items():
                self._cut(cursor, partition, gaps)
            trims = self._trim(cursor, {**self._trims, **batch.trims})
            for partition in batch.partitions_removed:
                trims.pop(partition, None)
                for table in ("messages", "partitions", "cursors", "done", "states"):
                    cursor.execute(self._sql(f"delete from {{s}}.{table} where partition = %s"), (partition,))
            for channel in batch.channels_removed:
                for table in ("cursors", "done", "states", "dead", "last_dead"):
                    cursor.execute(self._sql(f"delete from {{s}}.{table} where channel = %s"), (channel,))

        return trims

    def _trim(self, cursor: psycopg.Cursor[TupleRow], trims: dict[int, int]) -> dict[int, int]:
        left = _TRIM_ROWS
        unfinished: dict[int, int] = {}
        for partition, up_to in trims.items():
            # The number changes at once; the messages are removed as there is time.
            cursor.execute(
                self._sql(
                    "with bound as (select least(%(s)s, min(seq) + %(n)s - 1) as last from {s}.messages "
                    "where partition = %(p)s), "
                    "gone as (delete from {s}.messages using bound where partition = %(p)s and seq <= bound.last "
                    "returning length(body) as size), "
                    "passed as (delete from {s}.done where channel = %(g)s and partition = %(p)s and low <= %(s)s) "
                    "insert into {s}.partitions values(%(p)s, %(s)s, %(s)s, 0, 0) on conflict(partition) do update set "
                    "trimmed = greatest(partitions.trimmed, excluded.trimmed), "
                    "last_seq = greatest(partitions.last_seq, excluded.last_seq), "
                    "items = partitions.items - (select count(*) from gone), "
                    "bytes = partitions.bytes - (select coalesce(sum(size), 0) from gone) "
                    "returning (select count(*) from gone), (select last from bound)"
                ),
                {"p": partition, "s": up_to, "n": left, "g": GAPS_CHANNEL},
            )
            count, reached = cursor.fetchone() or (0, None)
            left = max(0, left - count)
            if reached is not None and reached < up_to:
                unfinished[partition] = up_to
        return unfinished

    def _cut(self, cursor: psycopg.Cursor[TupleRow], partition: int, gaps: list[tuple[int, int]]) -> None:
        """Remove messages from the middle of a log."""
        for low, high in gaps:
            # Not the old parts of a gap again: the index holds their dead rows until the next vacuum.
            known = cursor.execute(
                self._sql(
                    "select low, high from {s}.done where channel = %s and partition = %s and low between %s "
                    "and %s order by 1"
                ),
                (GAPS_CHANNEL, partition, low, high),
            ).fetchall()
            cursor.executemany(
                self._sql(
                    "with gone as (delete from {s}.messages where partition = %s and seq between %s and %s "
                    "returning length(body) as size) update {s}.partitions set items = items - (select count(*) "
                    "from gone), "
                    "bytes = bytes - (select coalesce(sum(size), 0) from gone) where partition = %s"
                ),
                [(partition, *part, partition) for part in Ranges(joined(known)).outside(low, high)],
            )
        self._add_done(cursor, (GAPS_CHANNEL, partition), gaps)

    def _add_done(
        self, cursor: psycopg.Cursor[TupleRow], place: tuple[int, int], ranges: list[tuple[int, int]]
    ) -> None:
        cursor.executemany(
            self._sql(
                "with inside as (delete from {s}.done where channel = %(c)s and partition = %(p)s and low > %(l)s "
                "and low <= %(h)s and high <= %(h)s) insert into {s}.done values(%(c)s, %(p)s, %(l)s, %(h)s) "
                "on conflict(channel, partition, low) do update set high = greatest(done.high, excluded.high)"
            ),
            [{"c": place[0], "p": place[1], "l": low, "h": high} for low, high in ranges],
        )

    def _append(self, cursor: psycopg.Cursor[TupleRow], appends: list[MessageRow]) -> None:
        sums: dict[int, list[int]] = {}
        with cursor.copy(self._sql("copy {s}.messages(partition, seq, meta, body) from stdin (format binary)")) as copy:
            copy.set_types(["int8", "int8", "bytea", "bytea"])
            for row in appends:
                copy.write_row((row.partition, row.seq, row.meta, row.body))
                total = sums.setdefault(row.partition, [0, 0, 0])
                total[0] = row.seq
                total[1] += 1
                total[2] += len(row.body)
        cursor.executemany(
            self._sql(
                "insert into {s}.partitions values(%s, %s, 0, %s, %s) on conflict(partition) do update set "
                "last_seq = excluded.last_seq, items = partitions.items + excluded.items, "
                "bytes = partitions.bytes + excluded.bytes"
            ),
            [(partition, *total) for partition, total in sums.items()],
        )

    def _move(self, cursor: psycopg.Cursor[TupleRow], place: tuple[int, int], change: CursorChange) -> None:
        ack_floor = change.cursor.ack_floor
        cursor.execute(
            self._sql(
                "insert into {s}.cursors values(%s,%s,%s,%s) on conflict(channel, partition) do update "
                "set floor = excluded.floor, handed_out = excluded.handed_out"
            ),
            (*place, ack_floor, change.cursor.delivered_up_to),
        )
        if change.is_reset:
            cursor.execute(self._sql("delete from {s}.done where channel = %s and partition = %s"), place)
            cursor.execute(self._sql("delete from {s}.states where channel = %s and partition = %s"), place)
        if change.states_removed:
            cursor.execute(
                self._sql("delete from {s}.states where channel = %s and partition = %s and seq = any(%s)"),
                (*place, change.states_removed),
            )
        if change.states_set:
            cursor.executemany(
                self._sql(
                    "insert into {s}.states values(%s,%s,%s,%s,%s,%s) "
                    "on conflict(channel, partition, seq) do update set "
                    "attempts = excluded.attempts, due_us = excluded.due_us, history = excluded.history"
                ),
                change.states_set,
            )
        if change.done_added:
            self._add_done(cursor, place, change.done_added)
        cursor.execute(
            self._sql("delete from {s}.done where channel = %s and partition = %s and low <= %s"), (*place, ack_floor)
        )
        cursor.execute(
            self._sql("delete from {s}.states where channel = %s and partition = %s and seq <= %s"), (*place, ack_floor)
        )

    def _look_at_size(self) -> None:
        """Read the size of the schema's tables."""
        self._size_s = time.monotonic() + _SIZE_S
        query = (
            "select coalesce(sum(pg_total_relation_size(c.oid)), 0) from pg_class c join pg_namespace n "
            "on n.oid = c.relnamespace where n.nspname = %s and c.relkind = 'r'"
        )
        row = self._call(lambda db: db.execute(query, (self._schema.name,)).fetchone())
        self._size_bytes = 0 if row is None else int(row[0])

    def statistics(self) -> StoreStatistics:
        """Counts since `open`; the size of the schema's tables, a minute old at most."""
        return StoreStatistics(
            bytes_on_disk=self._size_bytes,
            commits=self._commits,
            fsyncs=self._commits if self._is_synced else 0,
            rows_written=self._rows,
        )


def connect_first(servers: PostgresServers) -> Db:
    """Connect for the first time. Waits for a server that is there and not ready yet, as after the start of the
    machine. Raises ``psycopg.Error``."""
    until_s = time.monotonic() + RECONNECT_S
    while True:
        try:
            return servers.connect()
        except psycopg.Error as error:
            if _STARTING not in str(error) or time.monotonic() >= until_s:
                raise
            time.sleep(0.1)
