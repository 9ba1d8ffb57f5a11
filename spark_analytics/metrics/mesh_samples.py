"""Meshes at the end of each bucket of time, in numpy: degree, one-way links, islands."""

from collections.abc import Iterator

import numpy as np
import pandas as pd

from dep2p.spark_analytics.kernels.partials import ranges_of

NAMES = (
    *("topic_id", "bucket", "nodes", "degree_sum", "lowest", "highest", "without"),
    *("links", "one_way", "meshed", "islands", "largest"),
)
_Row = tuple[int, ...]


def sampled(sessions: pd.DataFrame, subscribed: pd.DataFrame, traced: np.ndarray, bucket_us: int) -> pd.DataFrame:
    """Return a row of `NAMES` for each topic and bucket. ``traced``: the ids of the nodes in the trace.

    The end of bucket b is ``(b + 1) * bucket_us``; a span covers it when ``begin <= it < end``.
    """
    columns = ["topic_id", "node_id", "peer_id", "begin", "end"]
    spans = np.concatenate(
        [rows[columns].to_numpy(dtype=np.int64) for rows in (sessions, subscribed.assign(peer_id=0))]
    )
    topic, node, peer, begin, end = spans[np.argsort(spans[:, 0], kind="stable")].T
    found: list[_Row] = []
    for part in ranges_of(topic):
        found += _of_topic(int(topic[part.start]), node[part], peer[part], begin[part], end[part], traced, bucket_us)
    return pd.DataFrame(found, columns=NAMES, dtype="int64")


def _of_topic(
    topic: int,
    node: np.ndarray,
    peer: np.ndarray,
    begin: np.ndarray,
    end: np.ndarray,
    traced: np.ndarray,
    bucket_us: int,
) -> Iterator[_Row]:
    nodes, numbers = np.unique(np.concatenate([node, peer]), return_inverse=True)
    size = len(nodes)
    n, p = numbers[: len(node)], numbers[len(node) :]
    known = np.isin(nodes, traced)
    is_link = peer != 0
    # Links get numbers once, so that no bucket needs a sort.
    pairs, link = np.unique(n * size + p, return_inverse=True)
    ones, others = pairs // size, pairs % size
    back = np.minimum(np.searchsorted(pairs, others * size + ones), len(pairs) - 1)
    has_back, inner = pairs[back] == others * size + ones, known[ones] & known[others]
    first, last = (begin - 1) // bucket_us, (end - 1) // bucket_us - 1
    changes = {*first.tolist(), *(last + 1).tolist()}
    figures: _Row = ()
    for bucket in range(int(first.min()), int(last.max()) + 1):
        here = (first <= bucket) & (bucket <= last)
        if not here.any():
            continue
        if bucket not in changes:
            yield (topic, bucket, *figures)
            continue
        is_up = np.bincount(link[here & is_link], minlength=len(pairs)) > 0
        one, other = ones[is_up], others[is_up]
        due = np.flatnonzero(np.bincount(n[here & ~is_link]))
        degrees = np.bincount(one, minlength=size)[due]
        one_way = int((is_up & inner & ~(has_back & is_up[back])).sum())
        figures = (
            *(len(due), int(degrees.sum())),
            *((int(degrees.min()), int(degrees.max())) if len(due) else (0, 0)),
            *(int((degrees == 0).sum()), int((is_up & inner).sum()), one_way, *_islands(one, other, size)),
        )
        yield (topic, bucket, *figures)


def _islands(one: np.ndarray, other: np.ndarray, size: int) -> tuple[int, int, int]:
    """Nodes in links, connected parts of them, nodes in the largest."""
    if not len(one):
        return 0, 0, 0
    labels = island_labels(one, other, size)
    there = np.zeros(size, dtype=bool)
    there[one] = there[other] = True
    sizes = np.unique(labels[there], return_counts=True)[1]
    return int(there.sum()), len(sizes), int(sizes.max())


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
