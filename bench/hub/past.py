"""Writes the past of a fleet into the file of a stopped hub, since sending it would take most of a day.

The messages have the form of lone reliable publishes. Those of the rare topic are signed by the hub. The others are
signed by their leaves if those are given, and otherwise have random bytes for a signature, which compress no better.
"""

import struct
import zlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import cycle, islice
from pathlib import Path
from random import Random
from sqlite3 import Connection
from typing import Final, NamedTuple

from bench.hub.envelopes import attributes_of
from bench.hub.readings import SENSORS, reading
from bench.log.worker import PATTERN
from dep2p import Identity
from dep2p.base.files.checksums import row_sum
from dep2p.gossipsub.chained_headers import chained_headers
from dep2p.gossipsub.codecs.realm_batch import AUTHOR_PREFIX, SIGN_PREFIX, signed_bytes
from dep2p.gossipsub.headers import NO_HEADERS
from dep2p.gossipsub.rpc import RpcMessage
from dep2p.protocols.queues.blocks import BLOCK_ITEMS, MessageBlock, encode_block
from dep2p.protocols.queues.message import pack_meta
from dep2p.protocols.queues.records import MessageRow, StoreBatch
from dep2p.protocols.queues.registry.registry import QueueRegistry
from dep2p.storage.sqlite.block_rows import insert_block
from dep2p.storage.sqlite.schema import add_history
from dep2p.storage.sqlite.segments import block_row
from dep2p.storage.sqlite.store import SqliteStore

RARE_TOPIC: Final = "sensors.hub.alarm"
RARE_PERIOD_S: Final = 60
_LEAVES: Final = 100
_DRAWS: Final = 8_191
"""Random values repeat after so many readings. That is more than a block, so it does not help compression."""
_HOLE: Final = b"\x7f-a-hole"
_INDEXES: Final = struct.Struct(">II")


class FleetPast(NamedTuple):
    """So many readings at a steady rate, up to a Unix time."""

    readings: int
    per_s: float
    until_s: float


@dataclass(slots=True)
class _Leaf:
    identity: Identity
    is_signing: bool
    first_seqno: int
    count: int = 0


class _Sensor:
    """One topic of a leaf."""

    def __init__(self, leaf: _Leaf, topic: str) -> None:
        self._leaf = leaf
        self._topic = topic
        self._seqno = self._count = 0
        hole = int.from_bytes(_HOLE)
        blank = self._message(hole, _HOLE, (hole, hole), hole)
        blank.signature = _HOLE * 8
        self._template = attributes_of(blank).replace(b"%", b"%%").replace(_HOLE * 9, b"%b%b").replace(_HOLE, b"%b")
        """The attributes without the values that change, since encoding millions of them takes too long."""

    def _message(self, seqno: int, indexes: bytes, previous: tuple[int, int], sent_us: int) -> RpcMessage:
        message = RpcMessage(b"", AUTHOR_PREFIX + self._leaf.identity.public_key, seqno.to_bytes(8), self._topic, b"")
        listed = [previous[0], zlib.crc32(PATTERN.encode()), previous[1]]
        message.headers = chained_headers(NO_HEADERS, bytes(6), listed, indexes, sent_us)
        return message

    def next_attributes(self, body: bytes, sent_us: int, noise: bytes) -> bytes:
        leaf, on_topic = self._leaf, self._seqno
        seqno = self._seqno = leaf.first_seqno + leaf.count
        of_leaf = seqno - 1 if leaf.count else 0
        leaf.count += 1
        self._count += 1
        indexes = _INDEXES.pack(self._count, leaf.count)
        if on_topic and not leaf.is_signing:
            values = seqno.to_bytes(8), noise, indexes, on_topic.to_bytes(8), of_leaf.to_bytes(8), sent_us.to_bytes(8)
            return self._template % values
        message = self._message(seqno, indexes, (on_topic, of_leaf), sent_us)
        message.data = body
        return _signed_attributes(message, leaf.identity)


def _signed_attributes(message: RpcMessage, author: Identity) -> bytes:
    message.signature = author.sign(SIGN_PREFIX + signed_bytes(message))
    return attributes_of(message)


def past_rows(past: FleetPast, hub: Identity, partition: int, leaves: Sequence[Identity] = ()) -> Iterator[MessageRow]:
    """Yield the messages of a capture's log."""
    rng, began_s = Random(1), past.until_s - past.readings / past.per_s
    sensors: list[_Sensor] = []
    for number, identity in enumerate(leaves or [Identity(rng.randbytes(32)) for _ in range(_LEAVES)]):
        leaf = _Leaf(identity, bool(leaves), int(began_s * 1e9) - rng.getrandbits(50))
        sensors += [_Sensor(leaf, f"sensors.d{number}.{name}") for name in SENSORS]
    draws = cycle(
        (rng.choice(sensors), reading(rng, 0).replace(b"0.000", b"%.3f", 1), rng.randbytes(64)) for _ in range(_DRAWS)
    )
    rare_period = max(2, round(RARE_PERIOD_S * past.per_s))
    for seq, (sensor, undated, noise) in enumerate(islice(draws, past.readings), 1):
        at_s = began_s + (seq - rng.random()) / past.per_s
        body = undated % at_s
        if seq % rare_period:
            attributes = sensor.next_attributes(body, int((at_s - rng.random() / 20) * 1e6), noise)
        else:
            seqno = int(began_s * 1e9) + seq
            rare = RpcMessage(b"", AUTHOR_PREFIX + hub.public_key, seqno.to_bytes(8), RARE_TOPIC, body)
            attributes = _signed_attributes(rare, hub)
        yield MessageRow(partition, seq, pack_meta(int(at_s * 1e6), 0, 0, 0, 0) + attributes, body)


def write_past(folder: Path, past: FleetPast, is_sealed: bool = True, leaves: Sequence[Identity] = ()) -> None:
    """Fill the one empty capture of a data directory. Unless it ``is_sealed``, the file is as dep2p 0.5 leaves it."""
    store, registry = SqliteStore(folder / "queues.sqlite", sync="never"), QueueRegistry()
    store.open()
    try:
        registry.restore(store.load())
        (partition,) = [queue.partition_ids[0] for queue in registry.capturing]
        rows = past_rows(past, Identity.load(folder / "node.key"), partition, leaves)
        while batch := list(islice(rows, BLOCK_ITEMS)):
            if is_sealed and partition in store.partitions:
                store.rewrite(partition, partial(_append_block, batch))
            else:
                store.commit(StoreBatch(appends=batch))
    finally:
        store.close()


def _append_block(rows: list[MessageRow], db: Connection) -> None:
    """Write what a commit and its sealing would leave."""
    partition, last, size = rows[0].partition, rows[-1].seq, sum([len(row.body) for row in rows])
    add_history(db)
    insert_block(db, block_row(partition, MessageBlock(encode_block(rows)), size))
    db.execute(
        "update partitions set last_seq = ?, items = ?, bytes = bytes + ?, sum = ? where partition = ?",
        (last, last, size, row_sum((partition, last, 0)), partition),
    )
