"""Reads and writes the tables of queues. The caller holds the lease, and the transaction of a write."""

import itertools
from typing import Final, LiteralString

from dep2p.protocols.queues.range_set import Ranges, joined
from dep2p.protocols.queues.records import (
    Cursor,
    CursorChange,
    DeadLetterRow,
    MessageRow,
    PartitionRecord,
    StateRow,
    StoreBatch,
)
from dep2p.storage.compression import PackedRow
from dep2p.storage.damage import ServerRows
from dep2p.storage.queue_store import GAPS_CHANNEL
from dep2p.storage.relational.dialect import SqlDialect, StoreConnection, Values

_TRIM_ROWS: Final = 4_000
"""Messages removed from the log in one commit; more of them go with later ones, so that no commit stalls."""
_MESSAGES: Final = "select partition, seq, meta, body, size from {s}.messages where partition = %s"


class QueueTables[Db: StoreConnection]:
    """The statements of a store. Every method blocks, and raises the errors of the driver."""

    def __init__(self, sql: SqlDialect[Db], rows: ServerRows) -> None:
        self._sql = sql
        self._rows = rows

    # Reading

    def definitions(self, db: Db) -> dict[str, bytes]:
        """All definitions."""
        rows = self._sql.rows(db, "select key, value from {s}.definitions order by key")
        return {key if isinstance(key, str) else key.decode(): value for key, value in rows}

    def partitions(self, db: Db) -> list[tuple[int, int, int, bool]]:
        """Each partition with its last number, its last trimmed one, and whether trimmed messages are still there."""
        return self._sql.rows(
            db,
            "select partition, last_seq, trimmed, exists(select 1 from {s}.messages m "
            "where m.partition = p.partition and m.seq <= p.trimmed) from {s}.partitions p",
        )

    def partition(self, db: Db, partition: int, trimming_to: int | None) -> PartitionRecord:
        """All of a partition but its messages. Those up to ``trimming_to`` are being removed, and do not count."""
        sql, of = self._sql, (partition,)
        found = sql.rows(db, "select last_seq, trimmed, items, bytes from {s}.partitions where partition = %s", of)
        record = PartitionRecord(*found[0]) if found else PartitionRecord()
        if trimming_to is not None:
            ((count, size),) = sql.rows(
                db,
                "select count(*), coalesce(sum(coalesce(size, length(body))), 0) from {s}.messages "
                "where partition = %s and seq <= %s",
                (partition, trimming_to),
            )
            record.messages -= int(count)
            record.bytes -= int(size)
        for channel, ack_floor, delivered_up_to, last in sql.rows(
            db,
            "select channel, floor, handed_out, coalesce(id, 0) from {s}.cursors "
            "left join {s}.last_dead using (channel) where partition = %s order by channel",
            of,
        ):
            record.cursors[channel] = Cursor(ack_floor, delivered_up_to)
            record.done[channel] = []
            record.states[channel] = []
            record.last_dead_id[channel] = last
        done = sql.rows(db, "select channel, low, high from {s}.done where partition = %s order by channel, low", of)
        for channel, ranges in itertools.groupby(done, key=lambda row: row[0]):
            record.done[channel] = joined((low, high) for _channel, low, high in ranges)
        record.gaps = record.done.pop(GAPS_CHANNEL, [])
        for state in sql.rows(
            db,
            "select channel, partition, seq, attempts, due_us, history from {s}.states where partition = %s "
            "order by channel, seq",
            of,
        ):
            record.states[state[0]].append(StateRow(*state))
        return record

    def scan(self, db: Db, partition: int, from_seq: int, items_max: int, bytes_max: int) -> list[MessageRow]:
        """Messages from ``from_seq`` on. Their sizes are read first, so that no body is fetched in vain."""
        last = total = 0
        for seq, size in self._sql.rows(
            db,
            "select seq, coalesce(size, length(body)) from {s}.messages "
            "where partition = %s and seq >= %s order by seq limit %s",
            (partition, from_seq, items_max),
        ):
            total += size
            if last and total > bytes_max:
                break
            last = seq
        query = f"{_MESSAGES} and seq between %s and %s order by seq"
        return self._messages(db, query, (partition, from_seq, last)) if last else []

    def get(self, db: Db, partition: int, seqs: list[int]) -> list[MessageRow]:
        """These messages."""
        query = f"{_MESSAGES} and seq = any(%s) order by seq"
        return self._messages(db, query, (partition, seqs)) if seqs else []

    def _messages(self, db: Db, query: LiteralString, values: Values) -> list[MessageRow]:
        return self._rows.unpack(PackedRow(*row) for row in self._sql.rows(db, query, values))

    def dead_letters(self, db: Db, channel: int, after_id: int, items_max: int) -> list[DeadLetterRow]:
        """Dead letters behind an id."""
        query = (
            "select channel, id, partition, seq, died_us, attempts, meta, body, history from {s}.dead "
            "where channel = %s and id > %s order by id limit %s"
        )
        found = self._sql.rows(db, query, (channel, after_id, items_max))
        return self._rows.unpack_dead(DeadLetterRow(*row) for row in found)

    def count_dead_letters(self, db: Db, channel: int) -> int:
        """How many dead letters there are."""
        return int(self._sql.rows(db, "select count(*) from {s}.dead where channel = %s", (channel,))[0][0])

    # Writing

    def forget_vanished(self, db: Db) -> int:
        """Reset the counts of partitions that should have messages and have none. Returns how many are missing."""
        query = (
            "select partition, items from {s}.partitions p where items > 0 "
            "and not exists(select 1 from {s}.messages m where m.partition = p.partition)"
        )
        found: list[tuple[int, int]] = self._sql.rows(db, query)
        for partition, _items in found:
            self._sql.change(db, "update {s}.partitions set items = 0, bytes = 0 where partition = %s", (partition,))
        return sum(items for _partition, items in found)

    def write(self, db: Db, batch: StoreBatch, open_trims: dict[int, int]) -> dict[int, int]:
        """Write a batch, and go on with the trims of earlier ones. Returns the trims that are not complete."""
        sql = self._sql
        for key, value in batch.definitions.items():
            if value is None:
                sql.change(db, "delete from {s}.definitions where key = %s", (key,))
            else:
                sql.change(
                    db,
                    "insert into {s}.definitions(key, value) values(%s, %s) "
                    "on conflict(key) do update set value = excluded.value",
                    (key, value),
                )
        if batch.appends:
            self._append(db, batch)
        for place, change in batch.cursors.items():
            self._move(db, place, change)
        if batch.dead_added:
            self._add_dead_letters(db, self._rows.pack_dead(batch))
        if batch.dead_removed:
            sql.change_each(db, "delete from {s}.dead where channel = %s and id = %s", batch.dead_removed)
        for partition, gaps in batch.gaps.items():
            self._cut(db, partition, gaps)
        trims = self._trim(db, {**open_trims, **batch.trims})
        for partition in batch.partitions_removed:
            trims.pop(partition, None)
            for table in ("messages", "partitions", "cursors", "done", "states"):
                sql.change(db, f"delete from {{s}}.{table} where partition = %s", (partition,))
        for channel in batch.channels_removed:
            for table in ("cursors", "done", "states", "dead", "last_dead"):
                sql.change(db, f"delete from {{s}}.{table} where channel = %s", (channel,))
        return trims

    def _append(self, db: Db, batch: StoreBatch) -> None:
        self._sql.add_messages(db, list(self._rows.pack(batch)))
        sums: dict[int, list[int]] = {}
        for row in batch.appends:
            total = sums.setdefault(row.partition, [0, 0, 0])
            total[0] = row.seq
            total[1] += 1
            total[2] += len(row.body)
        self._sql.change_each(
            db,
            "insert into {s}.partitions(partition, trimmed, last_seq, items, bytes) values(%s, %s, %s, %s, %s) "
            "on conflict(partition) do update set last_seq = excluded.last_seq, "
            "items = {s}.partitions.items + excluded.items, bytes = {s}.partitions.bytes + excluded.bytes",
            [(partition, 0, *total) for partition, total in sums.items()],
        )

    def _move(self, db: Db, place: tuple[int, int], change: CursorChange) -> None:
        sql, ack_floor = self._sql, change.cursor.ack_floor
        sql.change(
            db,
            "insert into {s}.cursors(channel, partition, floor, handed_out) values(%s,%s,%s,%s) "
            "on conflict(channel, partition) do update set floor = excluded.floor, handed_out = excluded.handed_out",
            (*place, ack_floor, change.cursor.delivered_up_to),
        )
        if change.is_reset:
            sql.change(db, "delete from {s}.done where channel = %s and partition = %s", place)
            sql.change(db, "delete from {s}.states where channel = %s and partition = %s", place)
        if change.states_removed:
            query = "delete from {s}.states where channel = %s and partition = %s and seq = any(%s)"
            sql.change(db, query, (*place, change.states_removed))
        if change.states_set:
            sql.change_each(
                db,
                "insert into {s}.states(channel, partition, seq, attempts, due_us, history) values(%s,%s,%s,%s,%s,%s) "
                "on conflict(channel, partition, seq) do update set "
                "attempts = excluded.attempts, due_us = excluded.due_us, history = excluded.history",
                change.states_set,
            )
        if change.done_added:
            self._add_done(db, place, change.done_added)
        passed = (*place, ack_floor)
        sql.change(db, "delete from {s}.done where channel = %s and partition = %s and low <= %s", passed)
        sql.change(db, "delete from {s}.states where channel = %s and partition = %s and seq <= %s", passed)

    def _add_done(self, db: Db, place: tuple[int, int], ranges: list[tuple[int, int]]) -> None:
        self._sql.change_each(
            db,
            "insert into {s}.done(channel, partition, low, high) values(%s,%s,%s,%s) "
            "on conflict(channel, partition, low) do update set high = greatest({s}.done.high, excluded.high)",
            [(*place, low, high) for low, high in ranges],
        )
        if wide := [(*place, low, high, high) for low, high in ranges if low < high]:
            self._sql.change_each(
                db,
                "delete from {s}.done where channel = %s and partition = %s and low > %s and low <= %s and high <= %s",
                wide,
            )

    def _add_dead_letters(self, db: Db, letters: list[DeadLetterRow]) -> None:
        self._sql.change_each(
            db,
            "insert into {s}.dead(channel, id, partition, seq, died_us, attempts, meta, body, history) "
            "values(%s,%s,%s,%s,%s,%s,%s,%s,%s) on conflict(channel, id) do update set id = excluded.id",
            letters,
        )
        self._sql.change_each(
            db,
            "insert into {s}.last_dead(channel, id) values(%s,%s) "
            "on conflict(channel) do update set id = greatest({s}.last_dead.id, excluded.id)",
            [(row.channel, row.id) for row in letters],
        )

    def _cut(self, db: Db, partition: int, gaps: list[tuple[int, int]]) -> None:
        """Remove messages from the middle of a log."""
        for low, high in gaps:
            # Not the old parts of a gap again: the index holds their dead rows until the next vacuum.
            known = self._sql.rows(
                db,
                "select low, high from {s}.done where channel = %s and partition = %s and low between %s and %s "
                "order by 1",
                (GAPS_CHANNEL, partition, low, high),
            )
            self._sql.remove_messages(db, partition, list(Ranges(joined(known)).outside(low, high)))
        self._add_done(db, (GAPS_CHANNEL, partition), gaps)

    def _trim(self, db: Db, trims: dict[int, int]) -> dict[int, int]:
        left = _TRIM_ROWS
        unfinished: dict[int, int] = {}
        for partition, up_to in trims.items():
            # The number changes at once; the messages that exceed this commit's limit are deleted later.
            count, reached = self._sql.trim(db, partition, up_to, left)
            left = max(0, left - count)
            if reached is not None and reached < up_to:
                unfinished[partition] = up_to
        return unfinished
