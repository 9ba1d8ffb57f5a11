"""Meshes at the end of each bucket of time, in numpy: degree, one-way links, islands."""

from collections.abc import Iterator

import numpy as np
import pandas as pd

from dep2p.spark_analytics.kernels.partials import ranges_of
from dep2p.spark_analytics.metrics.topics import SETUP_US

NAMES = (
    *("topic_id", "bucket", "nodes", "degree_sum", "lowest", "highest", "without", "alone"),
    *("links", "one_way", "meshed", "islands", "largest", "parts"),
)
_Row = tuple[int, ...]


def sampled(
    sessions: pd.DataFrame, subscribed: pd.DataFrame, watched: pd.DataFrame, down: pd.DataFrame, bucket_us: int
) -> pd.DataFrame:
    """Return a row of `NAMES` for each topic and bucket.

    ``watched`` and ``down``: (node_id, begin, end), when a node's meshes are known, and when it did not run. At other
    times it may have any links. The end of bucket b is ``(b + 1) * bucket_us``; a span covers it when
    ``begin <= it < end``.
    """
    columns = ["topic_id", "node_id", "peer_id", "begin", "end"]
    spans = np.concatenate(
        [rows[columns].to_numpy(dtype=np.int64) for rows in (sessions, subscribed.assign(peer_id=0))]
    )
    spans = spans[np.argsort(spans[:, 0], kind="stable")]
    states = [rows[["node_id", "begin", "end"]].to_numpy(dtype=np.int64) for rows in (watched, down)]
    found = (row for part in ranges_of(spans[:, 0]) for row in _of_topic(spans[part], states, bucket_us))
    return pd.DataFrame(np.fromiter(found, np.dtype((np.int64, len(NAMES)))), columns=NAMES)


class _Spans:
    """Spans of time, each of one of ``size`` nodes, as ranges of buckets."""

    def __init__(self, node: np.ndarray, begin: np.ndarray, end: np.ndarray, size: int, bucket_us: int) -> None:
        self._node, self._size = node, size
        self.first, self.last = (begin - 1) // bucket_us, (end - 1) // bucket_us - 1
        self.changes = {*self.first.tolist(), *(self.last + 1).tolist()}

    def cover(self, bucket: int) -> np.ndarray:
        """Mark the spans that cover the end of a bucket."""
        return (self.first <= bucket) & (bucket <= self.last)

    def nodes(self, bucket: int) -> np.ndarray:
        """Mark the nodes that have such a span."""
        return np.bincount(self._node[self.cover(bucket)], minlength=self._size) > 0


def _of_topic(spans: np.ndarray, states: list[np.ndarray], bucket_us: int) -> Iterator[_Row]:
    topic, node, peer, begin, end = spans.T
    nodes, numbers = np.unique(np.concatenate([node, peer]), return_inverse=True)
    size = len(nodes)
    n, p = numbers[: len(node)], numbers[len(node) :]
    is_link = peer != 0
    every = _Spans(n, begin, end, size, bucket_us)
    settled = _Spans(n[~is_link], begin[~is_link] + SETUP_US, end[~is_link], size, bucket_us)
    watched, down = (
        _Spans(np.searchsorted(nodes, rows[:, 0]), rows[:, 1], rows[:, 2], size, bucket_us)
        for rows in (state[np.isin(state[:, 0], nodes)] for state in states)
    )
    # Links get numbers once, so that no bucket needs a sort.
    pairs, link = np.unique(n * size + p, return_inverse=True)
    ones, others = pairs // size, pairs % size
    back = np.minimum(np.searchsorted(pairs, others * size + ones), len(pairs) - 1)
    has_back = pairs[back] == others * size + ones
    changes = every.changes | settled.changes | watched.changes | down.changes
    figures: _Row = ()
    for bucket in range(int(every.first.min()), int(every.last.max()) + 1):
        here = every.cover(bucket)
        if not here.any():
            continue
        if bucket not in changes:
            yield (int(topic[0]), bucket, *figures)
            continue
        known = watched.nodes(bucket)
        is_up = (np.bincount(link[here & is_link], minlength=len(pairs)) > 0) & known[ones]
        inner = is_up & known[others]
        one, other = ones[is_up], others[is_up]
        due = np.flatnonzero(np.bincount(n[here & ~is_link], minlength=size) * known)
        degree = np.bincount(one, minlength=size)
        degrees, old = degree[due], degree[settled.nodes(bucket) & known]
        figures = (
            *(len(due), int(degrees.sum())),
            *((int(degrees.min()), int(degrees.max())) if len(due) else (0, 0)),
            *(int((degrees == 0).sum()), int((old == 0).sum()) if len(old) > 1 else 0),
            *(int(inner.sum()), int((inner & ~(has_back & is_up[back])).sum())),
            *_islands(one, other, ~known & ~down.nodes(bucket)),
        )
        yield (int(topic[0]), bucket, *figures)


def _islands(one: np.ndarray, other: np.ndarray, is_unseen: np.ndarray) -> tuple[int, int, int, int]:
    """Nodes in links, connected groups of them, nodes in the largest, and the groups that are surely apart.

    Groups with nodes whose own links are not known may be joined by these links, so they count as one part.
    """
    if not len(one):
        return 0, 0, 0, 0
    labels = island_labels(one, other, len(is_unseen))
    there = np.zeros(len(is_unseen), dtype=bool)
    there[one] = there[other] = True
    sizes = np.unique(labels[there], return_counts=True)[1]
    unsure = len(np.unique(labels[there & is_unseen]))
    return int(there.sum()), len(sizes), int(sizes.max()), len(sizes) - max(0, unsure - 1)


def island_labels(one: np.ndarray, other: np.ndarray, size: int) -> np.ndarray:
    """Return for each of ``size`` nodes the lowest node that the links (one, other) connect it with."""
    labels = np.arange(size)
    while True:
        before = labels.copy()
        lower = np.minimum(labels[one], labels[other])
        np.minimum.at(labels, one, lower)
        np.minimum.at(labels, other, lower)
        labels = labels[labels]
        if (labels == before).all():
            return labels
