"""The layout of silver: typed Parquet with int64 keys, as ``part=<part>/date=<YYYY-MM-DD>/<split>.parquet``.

Silver of 0.2.0 has no date directories, and is still read.
"""

import os
import re
from collections.abc import Iterable, Sequence
from functools import cache
from pathlib import Path
from typing import Final

import msgspec
import pyarrow as pa
lazy from deltalake import DeltaTable

from dep2p.spark_analytics.ingest.decode import Layout
from dep2p.traces.delta_places import delta_options, error_text, why_misread
from dep2p.traces.places import open_place
from dep2p.traces.schema import KINDS, columns

PARTS: Final[dict[str, tuple[str, ...]]] = {
    "messages": ("publish", "reject", "duplicate", "deliver", "deliver_local"),
    "rpcs": ("recv_rpc", "send_rpc", "drop_rpc"),
    "mesh": ("add_peer", "remove_peer", "join", "leave", "graft", "prune"),
    "app": ("request", "notify", "stream", "delivery", "session", "queue", "reader", "discard", "hold"),
    "node": ("mesh", "scores", "depths", "rtts", "node_start", "node_stop", "dropped", "clock", "realm"),
}
"""Kinds of events that are read together; all else goes to the part ``bad``."""

KIND_CODES: Final[dict[str, int]] = {name: number for number, name in enumerate(KINDS)}
"""Small numbers of the kinds, as silver holds them in ``k``."""

CORRUPT: Final = "_corrupt"
GLOB: Final = "*.ndjson.zst"
SILVER_GLOB: Final = "*.{parquet,kept}"
"""The files of silver, for Spark. Those of ``part=kept`` repeat expired events, so ``*.parquet`` must not find them."""
DELTA_LOG: Final = "_delta_log"
DELTA_SUFFIX: Final = ".delta.parquet"
"""Marks the files of a Delta table, of which only its log says whether they count."""

COMMON: Final = (
    *("k", "v", "node_id", "peer_id", "topic_id", "msg_id", "seq", "t", "run", "source_id", "source"),
    *("node", "peer", "topic", "msg", "kind", "size", "reason", "validation_us", "realm", "realm_id"),
)
"""Columns of silver that all parts have."""
NESTED: Final[dict[str, tuple[str, ...]]] = {
    "rpcs": (
        *("message_bytes", "control_bytes", "messages", "ihave", "iwant", "idontwant", "grafts", "prunes"),
        "announced",
    ),
    "mesh": ("address",),
    "app": (
        *("name", "side", "outcome", "duration_us", "reply_size", "attempt", "state", "position", "session", "epoch"),
        *("count", "namespace", "queue", "channel", "consumer", "partition", "key", "bytes_in", "bytes_out"),
        *("service_us", "job"),
    ),
    "node": (
        *("count", "peers", "scores", "depths", "rtts", "version", "offset_us", "error_us", "sample"),
        *("name", "member", "duration_us"),
    ),
}
"""Columns of one part only: a struct ``of_<part>`` in silver, so that the other parts pay for one null only."""


@cache
def layout() -> Layout:
    """Return the layout that the workers make of the files. Fields that no metric reads are left out."""
    types = {**columns(), **_COUNTED}
    needs = {
        kind: {field.name for field in msgspec.structs.fields(struct) if field.type in (str, bytes)}
        for kind, struct in KINDS.items()
    }

    def fields(names: Sequence[str]) -> list[pa.Field]:
        return [pa.field(name, _arrow_type(types[name])) for name in names if name in types]

    return Layout(
        fields=fields(COMMON),
        known=frozenset(types),
        order=COMMON,
        nested={part: fields(names) for part, names in NESTED.items()},
        counted=frozenset({"messages", "grafts", "prunes"}),
        hashed=frozenset({"iwant", "idontwant"}),
        summed={"ihave": "count"},
        gathered={"announced": ("ihave", "msgs")},
        codes=KIND_CODES,
        parts=[part for kind in KINDS for part, kinds in PARTS.items() if kind in kinds],
        required={
            name: [KIND_CODES[kind] for kind in KINDS if name in needs[kind]] for name in ("msg", "topic", "peer")
        },
    )


_COUNTED: Final = {
    "messages": "ARRAY<STRUCT<size: BIGINT>>",
    "ihave": "ARRAY<STRUCT<count: BIGINT, msgs: ARRAY<STRING>>>",
}
"""Reduced schemas for lists that silver only counts or takes keys from. Parsing fewer fields is faster."""


def _arrow_type(sql: str) -> pa.DataType:
    if sql.startswith("ARRAY<"):
        return pa.list_(_arrow_type(sql[6:-1]))
    if sql.startswith("STRUCT<"):
        named = (field.partition(": ") for field in sql[7:-1].split(", "))
        return pa.struct([(name, _arrow_type(of)) for name, _, of in named])
    return {"BIGINT": pa.int64(), "DOUBLE": pa.float64(), "STRING": pa.string()}[sql]


def is_local(place: str) -> bool:
    """Whether a place is a path that all workers have rather than a URL for Spark (``s3a://…``)."""
    return "://" not in place


def place_url(place: str) -> str:
    """Return a place as Spark takes it, whatever its default file system."""
    return f"file:{os.path.abspath(place)}" if is_local(place) else place


def pattern_of(place: str) -> str:
    """Return a place as Spark takes it to read. URLs may be patterns; in a path, brackets and stars are themselves."""
    return re.sub(r"[][{}*?\\]", r"\\\g<0>", place_url(place)) if is_local(place) else place


def silver_files(places: Sequence[str]) -> list[str]:
    """List the Parquet files in local places of silver. Like Spark, skip hidden files, such as the ``._*`` of macOS."""
    paths = (path for place in places for path in _paths_in(place))
    return sorted(os.path.abspath(path) for path in paths if path.suffix in (".parquet", ".kept"))


def is_delta(place: str) -> bool:
    """Whether a place is a Delta table in a directory."""
    return os.path.isdir(os.path.join(place, DELTA_LOG))


def _paths_in(place: str) -> Iterable[Path]:
    return map(Path, delta_files(place)) if is_delta(place) else Path(place).glob("part=*/**/[!.]*.*")


def delta_files(place: str) -> list[str]:
    """List the files of a Delta table's present snapshot. Raises ``OSError``."""
    from deltalake.exceptions import DeltaError

    if place.startswith("s3") and (why := why_misread(open_place(place))):
        raise OSError(why)
    try:
        names = DeltaTable(place, storage_options=delta_options(place)).get_add_actions().column("path").to_pylist()
    except (DeltaError, OSError) as error:
        raise OSError(f"cannot read the Delta table {place}: {error_text(error)}") from None
    return [f"{place}/{name}" for name in names]


def silver_ddl() -> str:
    """Return the schema of silver."""
    typed = {
        **columns(),
        "k": "TINYINT",
        **dict.fromkeys(("node_id", "peer_id", "topic_id", "realm_id", "msg_id", "run", "source_id"), "BIGINT"),
        "ihave": "BIGINT",
        **dict.fromkeys(("iwant", "idontwant", "announced"), "ARRAY<BIGINT>"),
        **dict.fromkeys(("messages", "grafts", "prunes"), "INT"),
        **dict.fromkeys(("source", CORRUPT, "part", "date"), "STRING"),
    }
    nested = {
        f"of_{part}": "STRUCT<" + ", ".join(f"`{name}`: {typed[name]}" for name in names) + ">"
        for part, names in NESTED.items()
    }
    order = ("part", "date", *COMMON, *nested, CORRUPT)
    return ", ".join(f"`{name}` {nested.get(name) or typed[name]}" for name in order)
