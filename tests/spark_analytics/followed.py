"""A member's collected pieces, and rounds of a follower without its report."""

import json
from pathlib import Path

import pyarrow.parquet as pq
import zstandard

from dep2p.spark_analytics.engines.local import LocalEngine
from dep2p.spark_analytics.listing import TraceListing
from dep2p.spark_analytics.table.writer import open_table
from dep2p.traces.files import FileName, partition_of
from tests.spark_analytics.app_trace import START_US

HOUR_US = 3_600_000_000


class CollectedMember:
    """Stores one event a piece, in one file an hour. ``written``: (node, seq) of each."""

    def __init__(self, folder: Path, node: str = "ann") -> None:
        self.folder, self.node, self.written, self._offsets = folder, node, [], {}

    def store(self, *hours: int) -> list[Path]:
        paths = []
        for hour in hours:
            seq, offset = len(self.written), self._offsets.get(hour, 0)
            event = {"kind": "mesh", "topic": "chat", "peers": []} if seq else {"kind": "node_start"}
            event |= {"v": 1, "node": self.node, "seq": seq, "t": START_US + hour * HOUR_US + seq}
            paths.append(self.folder / partition_of(event["t"]) / str(FileName(self.node, 1, hour, offset)))
            paths[-1].parent.mkdir(parents=True, exist_ok=True)
            self._offsets[hour] = offset + paths[-1].write_bytes(zstandard.compress(json.dumps(event).encode() + b"\n"))
            self.written.append((self.node, seq))
        return paths


def rounds(traces, out, *, keep_days=0, files_per_batch=1, engine=None, say=lambda text: None):
    """Do a round for each ``next``."""
    engine, places = engine or LocalEngine(), [str(traces)]
    with open_table(out, lambda: engine.sizes(places), say) as table, engine.follow(table.stream) as write:
        listing = TraceListing(engine, places, table.ledger, out, say)
        while True:
            listing.acknowledge(table.add(listing.unread(), write, files_per_batch))
            table.expire(keep_days, None)
            table.compact(engine, finished=True)
            table.compact(engine, finished=False)
            table.ledger.save()
            yield


def one_round(traces, out, **options):
    """Start, do a round, and return the table's `rows_in`."""
    running = rounds(traces, out, **options)
    next(running)
    running.close()
    return rows_in(out / "silver")


def rows_in(folder):
    """Return the (node, seq) that ``**/*.parquet`` finds."""
    tables = (pq.ParquetFile(path).read(["node", "seq"]) for path in Path(folder).rglob("*.parquet"))
    return sorted((row["node"], row["seq"]) for table in tables for row in table.to_pylist() if row["node"])
