"""Writes the past of a fleet into the file of a stopped hub, since sending it would take most of a day.

The messages have the form of lone reliable publishes. Those of the rare topic are signed by the hub; the others have
random bytes for a signature, which compress no better.
"""

import struct
import zlib
from collections import Counter
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from random import Random
from typing import Final, NamedTuple

from bench.hub.readings import SENSORS, reading
from bench.log.worker import PATTERN
from dep2p import Identity
from dep2p.gossipsub.chained_headers import chained_headers
from dep2p.gossipsub.codecs.realm_batch import AUTHOR_PREFIX, SIGN_PREFIX, signed_bytes
from dep2p.gossipsub.headers import NO_HEADERS
from dep2p.gossipsub.rpc import RpcMessage
from dep2p.protocols.queues.message import pack_meta
from dep2p.protocols.queues.records import MessageRow, StoreBatch
from dep2p.protocols.queues.registry.registry import QueueRegistry
from dep2p.pubsub.capture.envelope import attributes_of
from dep2p.storage.sqlite.store import SqliteStore

RARE_TOPIC: Final = "sensors.hub.alarm"
RARE_PERIOD_S: Final = 60
_LEAVES: Final = 100
_COMMIT_ITEMS: Final = 4_096


class FleetPast(NamedTuple):
    """So many readings at a steady rate, up to a Unix time."""

    readings: int
    per_s: float
    until_s: float


def past_rows(past: FleetPast, hub: Identity, partition: int) -> Iterator[MessageRow]:
    """Yield the messages of a capture's log."""
    rng, began_s, pattern = Random(1), past.until_s - past.readings / past.per_s, zlib.crc32(PATTERN.encode())
    authors = [AUTHOR_PREFIX + rng.randbytes(32) for _ in range(_LEAVES)]
    seqnos = [int(began_s * 1e9) - rng.getrandbits(50) for _ in range(_LEAVES)]
    on_topic: dict[str, int] = {}
    counts: Counter[str | int] = Counter()
    for seq in range(1, past.readings + 1):
        at_s, leaf = began_s + (seq - rng.random()) / past.per_s, rng.randrange(_LEAVES)
        body = reading(rng, at_s)
        if seq % max(2, round(RARE_PERIOD_S * past.per_s)):
            topic, before = f"sensors.d{leaf}.{rng.choice(SENSORS)}", seqnos[leaf]
            message = RpcMessage(b"", authors[leaf], (before + 1).to_bytes(8), topic, body, rng.randbytes(64))
            sent_us = int((at_s - rng.random() / 20) * 1e6)
            counts.update((topic, leaf))
            previous, indexes = (
                [on_topic.get(topic, 0), pattern, before],
                struct.pack(">II", counts[topic], counts[leaf]),
            )
            message.headers = chained_headers(NO_HEADERS, bytes(6), previous, indexes, sent_us)
            seqnos[leaf] = on_topic[topic] = before + 1
        else:
            seqno = int(began_s * 1e9) + seq
            message = RpcMessage(b"", AUTHOR_PREFIX + hub.public_key, seqno.to_bytes(8), RARE_TOPIC, body)
            message.signature = hub.sign(SIGN_PREFIX + signed_bytes(message))
        yield MessageRow(partition, seq, pack_meta(int(at_s * 1e6), 0, 0, 0, 0) + attributes_of(message), body)


def write_past(folder: Path, past: FleetPast, is_sealed: bool = True) -> None:
    """Fill the one empty capture of a data directory. Unless it ``is_sealed``, the file is as dep2p 0.5 leaves it."""
    store, registry, sealed = SqliteStore(folder / "queues.sqlite", sync="never"), QueueRegistry(), 0
    store.open()
    try:
        registry.restore(store.load())
        (partition,) = [queue.partition_ids[0] for queue in registry.capturing]
        rows = past_rows(past, Identity.load(folder / "node.key"), partition)
        while batch := list(islice(rows, _COMMIT_ITEMS)):
            store.commit(StoreBatch(appends=batch))
            if is_sealed:
                sealed = store.history.seal(partition, sealed, "auto")
    finally:
        store.close()
