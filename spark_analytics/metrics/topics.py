"""Topics: in which realm each is, which patterns match it, and at which nodes its messages are due."""

import re
from bisect import bisect_left
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np
import pandas as pd
import pyarrow as pa

from dep2p.spark_analytics.ingest.keys import keys_of
from dep2p.spark_analytics.ingest.silver import KIND_CODES
from dep2p.spark_analytics.kernels.intervals import overlapping
from dep2p.spark_analytics.kernels.scope import topic_keys
from dep2p.spark_analytics.metrics.runs import columns_of
from dep2p.spark_analytics.metrics.selection import pattern_regex
from dep2p.traces.schema import PUBLIC_REALM

SETUP_US: Final = 5_000_000
"""The time that a new subscription may take to find its peers and to build its mesh."""
GRAFT_US: Final = 250_000
"""The time that a GRAFT may take to reach its peer."""
_PUBLIC: Final[int] = keys_of(pa.array([PUBLIC_REALM]))[0].as_py()


@dataclass(frozen=True, slots=True)
class TopicCatalogue:
    """``shared``: the names that several realms have, as keys. ``mixed``: those of them that cannot be told apart,
    since an older node wrote no realm. ``routes``: (topic_id, route_id), the names whose subscribers get a topic's
    messages: its own, and each pattern that matches. ``realms``: (topic_id, realm), where a topic has one realm.
    """

    shared: list[int]
    mixed: list[int]
    routes: pd.DataFrame
    realms: pd.DataFrame

    def keyed(self, rows: pd.DataFrame) -> pd.DataFrame:
        """Give rows of the first pass the keys that their topics have in the second."""
        return _keyed(rows, self.shared)

    def related(self, topics: list[int]) -> list[int]:
        """Return these topics and patterns, the topics that the patterns match, and the routes of all."""
        matched = self.routes.loc[self.routes["route_id"].isin(topics), "topic_id"].tolist()
        routes = self.routes.loc[self.routes["topic_id"].isin([*topics, *matched]), "route_id"].tolist()
        return sorted({*topics, *matched, *routes})


def catalogue(
    published: pd.DataFrame, changes: pd.DataFrame, realms: pd.DataFrame, names: dict[int, str]
) -> TopicCatalogue:
    """Sort out the topics of messages and of changes of meshes. Adds ``chat (red)`` to ``names`` for shared names."""
    pair = ["topic_id", "realm_id"]
    found = pd.concat([published[pair], changes.loc[changes["topic_id"] != 0, pair]]).drop_duplicates()
    counts = found[found["realm_id"] != 0].groupby("topic_id").size()
    several, unknown = set(counts.index[counts > 1].tolist()), set(found.loc[found["realm_id"] == 0, "topic_id"])
    shared, labels = sorted(several - unknown), realm_labels(realms)
    found = _keyed(found.assign(name=found["topic_id"].map(names.get)), shared).dropna()
    for row in found.itertuples():
        names.setdefault(row.topic_id, f"{row.name} ({labels.get(row.realm_id, f'{row.realm_id & 0xFFFFFFFF:08x}')})")
    has_messages = found["topic_id"].isin(_keyed(published, shared)["topic_id"])
    # What an older node wrote without a realm is of the realms that newer nodes name for that topic.
    placed = (found["realm_id"] != 0) | ~found["topic_id"].isin(counts.index)
    own = found["topic_id"].drop_duplicates().to_numpy(dtype=np.int64)
    routes = [np.column_stack([own, own]), *_matches(found[placed & ~has_messages], found[placed & has_messages])]
    single = found[~found["topic_id"].isin(several)].assign(realm=lambda rows: rows["realm_id"].map(labels.get))
    return TopicCatalogue(
        shared,
        sorted(several & unknown),
        pd.DataFrame(np.concatenate(routes), columns=["topic_id", "route_id"]).drop_duplicates(),
        single[["topic_id", "realm"]].dropna(),
    )


def topics_read_by(
    readers: pd.DataFrame, published: pd.DataFrame, realms: pd.DataFrame, names: dict[int, str]
) -> set[str]:
    """Return the names of the topics that these readers have named, or have matched with a pattern."""
    if not len(readers):
        return set()
    names = dict(names)  # `catalogue` adds to it
    topics = catalogue(published, readers, realms, names)
    is_read = topics.routes["route_id"].isin(topics.keyed(readers)["topic_id"])
    return {names[key] for key in topics.routes.loc[is_read, "topic_id"].tolist()}


def _keyed(rows: pd.DataFrame, shared: list[int]) -> pd.DataFrame:
    return rows.assign(topic_id=topic_keys(rows["topic_id"].to_numpy(), rows["realm_id"].to_numpy(), shared))


def realm_labels(realms: pd.DataFrame) -> dict[int, str]:
    """Return the name of each realm, with the start of its id if another realm has that name, too."""
    latest = realms.sort_values("t", kind="stable").drop_duplicates("realm_id", keep="last")
    twice = latest["name"].duplicated(keep=False) | latest["name"].isin(["", PUBLIC_REALM])
    labels = latest["name"].where(~twice, latest["name"] + " " + latest["realm"].str[:8])
    return {_PUBLIC: PUBLIC_REALM, **dict(zip(latest["realm_id"].tolist(), labels, strict=True))}


def groups_of(patterns: Sequence[str], topics: pd.Series, names: dict[int, str]) -> dict[int, int]:
    """Return, by topic, the key of the first of these patterns that matches it. Adds the patterns to ``names``."""
    found: dict[int, int] = {}
    for pattern in reversed(patterns):
        key = keys_of(pa.array([pattern]))[0].as_py()
        regex = re.compile(rf"{pattern_regex(pattern)}( \(.*\))?")  # a name that realms share ends in its realm
        found |= {topic: key for topic in topics.tolist() if regex.fullmatch(names.get(topic, ""))}
        names[key] = pattern
    return found


def _matches(joined: pd.DataFrame, topics: pd.DataFrame) -> Iterable[np.ndarray]:
    """Yield rows (topic, pattern). The public network has no patterns; an unknown realm may be any realm."""
    topics = topics[topics["realm_id"] != _PUBLIC].sort_values("name")
    names, (keys, realms) = topics["name"].tolist(), topics[["topic_id", "realm_id"]].to_numpy(dtype=np.int64).T
    for row in joined[joined["realm_id"] != _PUBLIC].itertuples():
        if len(topics) and (regex := pattern_regex(row.name)) is not None:
            # Each device may have a pattern, too, so only the names with its fixed start are tried.
            start, matches = re.split(r"[*>]", row.name)[0], re.compile(regex).fullmatch
            near = range(bisect_left(names, start), bisect_left(names, start + "\U0010ffff" * 2))
            found = [at for at in near if matches(names[at]) and (not row.realm_id or realms[at] in (0, row.realm_id))]
            yield np.column_stack([keys[found], np.full(len(found), row.topic_id, dtype=np.int64)])


def due_spans(
    subscribed: pd.DataFrame, absent: pd.DataFrame, in_holes: pd.DataFrame, observed: pd.DataFrame
) -> pd.DataFrame:
    """(route_id, node_id, begin, ready, end, group, in_hole): when messages of a name or pattern are due at a node.

    That is while it subscribes, and its files are there to show what came. ``absent`` and ``in_holes`` are further
    spans, which need no files.
    """
    _, first_t, last_t = traced = columns_of(observed, "node_id first_t last_t")
    span, at = overlapping(columns_of(subscribed, "node_id begin end"), traced)
    order = np.lexsort((at, span))
    rows, at = subscribed.iloc[span[order]], at[order]
    rows = rows.assign(begin=np.maximum(rows["begin"], first_t[at]), end=np.minimum(rows["end"], last_t[at]))
    rows = pd.concat([rows.assign(in_hole=False), absent.assign(in_hole=False), in_holes.assign(in_hole=True)])
    rows = rows.loc[rows["begin"] <= rows["end"], ["topic_id", "node_id", "begin", "ready", "end", "group", "in_hole"]]
    return rows.rename(columns={"topic_id": "route_id"})


def with_ready(subscribed: pd.DataFrame, changes: pd.DataFrame) -> pd.DataFrame:
    """Add ``ready``: when the first GRAFT has arrived, `SETUP_US` after the join at the latest.

    A subscription is ready at once if it is restated, or if the trace begins with its mesh or shows no peers at all.
    """
    pair = ["node_id", "topic_id"]
    is_old = changes["is_restated"] & (changes["k"] == KIND_CODES["join"])
    grafts = changes.loc[is_old | (changes["k"] == KIND_CODES["graft"]), [*pair, "t"]].astype("int64").sort_values("t")
    rows = subscribed.astype("int64").sort_values("begin", kind="stable")
    rows = pd.merge_asof(rows, grafts, left_on="begin", right_on="t", by=pair, direction="forward")
    waited = (rows["t"] - rows["begin"]).fillna(SETUP_US).to_numpy(dtype=np.int64)
    has_peers = rows["node_id"].isin(changes.loc[changes["k"] == KIND_CODES["add_peer"], "node_id"])
    setup = np.where(has_peers & (waited > 0), np.minimum(waited + GRAFT_US, SETUP_US), 0)
    return rows.drop(columns="t").assign(ready=rows["begin"] + setup)
