"""All that the second pass knows before it begins: the clocks, the files that count, the step, and the selection."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from dep2p.spark_analytics.ingest.silver import KIND_CODES
from dep2p.spark_analytics.kernels.blame import NO_OUTAGES, OutageSpans
from dep2p.spark_analytics.kernels.holes import TraceHoles
from dep2p.spark_analytics.kernels.partials import among, mixed, numbers, ranges_of, where, with_columns
from dep2p.spark_analytics.kernels.skew import Cuts
from dep2p.spark_analytics.kernels.stages import SilverSplit

MINUTE_US = 60_000_000
SPREAD_US_MAX = 600_000_000
"""Events of pub/sub further than this outside a selected time are not read: routers forget a message much sooner."""


class ClockPiece(NamedTuple):
    """From event ``seq`` of ``run`` on, a clock that shows t is ahead by ``ahead_us + drift * (t - at_us)``.

    A piece begins at an event and not at a time, since a clock that steps back shows some times twice.
    """

    run: int
    seq: int
    at_us: int
    ahead_us: int
    drift: float = 0.0

    def ahead(self, t: np.ndarray) -> np.ndarray:
        """Return the µs that the clock is ahead when it shows these times."""
        return self.ahead_us + np.rint(self.drift * (t - self.at_us)).astype(np.int64)


Clocks = Mapping[int, Sequence[ClockPiece]]
"""The pieces, in their order, of each node whose clock is off."""


def corrected(clocks: Clocks, node: np.ndarray, run: np.ndarray, seq: np.ndarray, t: np.ndarray) -> np.ndarray:
    """Return the times of events by the common clock."""
    found = t.copy()
    off = np.flatnonzero(np.isin(node, np.array(list(clocks), dtype=np.int64)))
    off = off[np.argsort(node[off], kind="stable")]
    for span in ranges_of(node[off]):
        rows = off[span]
        for piece in clocks[int(node[rows[0]])]:
            rows = rows[(run[rows] > piece.run) | ((run[rows] == piece.run) & (seq[rows] >= piece.seq))]
            found[rows] = t[rows] - piece.ahead(t[rows])
    return found


def topic_keys(topic: np.ndarray, realm: np.ndarray, shared: Sequence[int]) -> np.ndarray:
    """Return the keys of topics. A name that is ``shared`` by several realms has a key of its own in each."""
    return np.where(np.isin(topic, np.array(shared, dtype=np.int64)), mixed(topic, realm), topic)


class WantedMessage(NamedTuple):
    """A message as a command names it: by the ``key`` of its id, or as an event of this kind at this place."""

    key: int
    kind: str = ""
    position: int = 0
    partition: int = 0


class PassPeriod(NamedTuple):
    """The events from ``begin`` to before ``end``. Their raw times lie within ``raw_us``.

    Clocks are corrected by `whole_minutes` only, so that a better fit moves no event into another period.
    """

    begin: int
    end: int
    raw_us: tuple[int, int]


def whole_minutes(us: np.ndarray) -> np.ndarray:
    """Round durations in µs to minutes. Halves are avoided, because people set clocks off by round numbers."""
    return (us + 32_700_000) // 60_000_000 * 60_000_000


@dataclass(frozen=True)
class PassScope:
    """Nodes, peers, topics, files and messages are their keys; an empty selection selects all. Times are in µs.

    ``subscribed``: arrays (route, node, group, from, ready, to); what is missed before ``ready`` was not due.
    ``routes``: arrays (topic, route), sorted by topic; a route is the topic's own name or a matching pattern.
    ``with_duplicates``: whether a reducer needs them. ``message``: the one whose events are wanted; None
    for the slowest. ``shared_topics``: see `topic_keys`. ``period``: the only events that are read.
    """

    clocks: Clocks
    excluded_sources: Sequence[int]
    traced: np.ndarray
    subscribed: tuple[np.ndarray, ...]
    routes: tuple[np.ndarray, ...]
    holes: TraceHoles
    bucket_us: int
    settle_us: int
    with_duplicates: bool
    message: WantedMessage | None
    topics: Sequence[int]
    nodes: Sequence[int]
    peers: Sequence[int]
    window: tuple[int, int] | None
    cuts: Cuts
    shared_topics: Sequence[int] = ()
    period: PassPeriod | None = None
    recording: Sequence[int] = ()
    """The nodes that record their readers in all their runs."""
    groups: Sequence[str] = ()
    group_of: Mapping[int, int] = field(default_factory=dict)
    """The topics whose results count for one of the patterns ``groups``, each with that pattern's key."""
    outages: OutageSpans = NO_OUTAGES
    recent_minute: int = 0
    """The first minute that results keep apart within their steps."""

    def read(self, split: SilverSplit, part: str, names: str) -> pa.Table:
        """Read the events of the selected topics, with their corrected ``t``, ``k``, three ids, and these columns."""
        names += " run seq" * bool(self.clocks) + " source_id" * bool(self.excluded_sources)
        names += " realm_id" * bool(self.shared_topics)
        spans = [span for span in (self._raw_times_us(part), self.period and self.period.raw_us) if span]
        times_us = (max(low for low, _ in spans), min(high for _, high in spans)) if spans else None
        rows = split.read(part, f"k t node_id peer_id topic_id {names}", times_us)
        if self.excluded_sources:
            rows = rows.filter(~among(rows, "source_id", self.excluded_sources))
        if self.shared_topics:
            keys = topic_keys(numbers(rows, "topic_id"), numbers(rows, "realm_id"), self.shared_topics)
            rows = with_columns(rows, topic_id=keys)
        if self.topics:
            rows = rows.filter(among(rows, "topic_id", [0, *self.topics]))
        raw = rows["t"]
        if self.clocks:
            t = corrected(self.clocks, *(numbers(rows, name) for name in ("node_id", "run", "seq", "t")))
            rows = with_columns(rows, t=t)
        if self.period is None:
            return rows
        t = raw.to_numpy() - whole_minutes(raw.to_numpy() - numbers(rows, "t"))
        return where(rows, (self.period.begin <= t) & (t < self.period.end))

    def _raw_times_us(self, part: str) -> tuple[int, int] | None:
        """The span that any clock shows around the selected time. Queues and sessions need their whole past."""
        if self.window is None or self.message is not None or part not in ("messages", "rpcs"):
            return None
        edges = np.array(self.window) + np.array([-SPREAD_US_MAX, SPREAD_US_MAX])
        pieces = [piece for of_node in self.clocks.values() for piece in of_node]
        shown = np.concatenate([edges, *(edges + piece.ahead(edges + piece.ahead_us) for piece in pieces)])
        return int(shown.min()), int(shown.max())

    def selected(self, rows: pa.Table) -> pa.Table:
        """Keep the events of the selected nodes, peers and times, and add the ``bucket`` of each."""
        if self.nodes or self.peers or self.window:
            rows = rows.filter(self.selects(*(numbers(rows, name) for name in ("node_id", "peer_id", "t"))))
        return with_columns(rows, bucket=numbers(rows, "t") // self.bucket_us)

    def in_minutes(self, rows: pa.Table) -> pa.Table:
        """Add the ``bucket`` and the ``minute`` of each event. Old events share the minute 0, so a long trace has few
        rows, and its newest minutes still stand out."""
        t = numbers(rows, "t")
        return aged(with_columns(rows, bucket=t // self.bucket_us, minute=t // MINUTE_US), self.recent_minute)

    def selects(self, node: np.ndarray, peer: np.ndarray, t: np.ndarray) -> np.ndarray:
        """Mark the selected events."""
        keep = self.within(t)
        for values, wanted in ((node, self.nodes), (peer, self.peers)):
            if wanted:
                keep &= np.isin(values, wanted)
        return keep

    def within(self, t: np.ndarray) -> np.ndarray:
        """Mark the selected times."""
        return np.ones(len(t), dtype=bool) if self.window is None else (self.window[0] <= t) & (t < self.window[1])


def aged(rows: pa.Table, recent_minute: int) -> pa.Table:
    """Set each ``minute`` before this one to 0."""
    minute = numbers(rows, "minute")
    return with_columns(rows, minute=minute * (minute >= recent_minute))


def is_kind(rows: pa.Table, *kinds: str) -> np.ndarray:
    """Mark the events of these kinds."""
    k = numbers(rows, "k")
    return np.logical_or.reduce([k == KIND_CODES[kind] for kind in kinds])


def of_kinds(rows: pa.Table, *kinds: str) -> pa.Table:
    """Keep the events of these kinds."""
    return where(rows, is_kind(rows, *kinds))
