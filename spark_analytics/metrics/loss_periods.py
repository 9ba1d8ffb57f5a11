"""Short periods of loss in a long trace, and the meshes during them.

Ten bad minutes do not show in the reliability of a month, and fall between two samples of its meshes.
"""

from collections.abc import Callable
from typing import Final

import numpy as np
import pandas as pd

from dep2p.spark_analytics.kernels.delivery_trees import LOSS_SLOT_US

PERIODS_MAX: Final = 20
"""The periods that are examined: those with the most missing deliveries."""
_BUCKET_US_MIN: Final = 60_000_000
"""A report with shorter steps shows these periods in its own figures."""
_MISSING_MIN: Final = 10
_SHARE_MIN: Final = 0.02
_SAMPLES_MAX: Final = 240
_SAMPLE_US_MIN: Final = 5_000_000
_COLUMNS: Final = (
    "topic_id",
    "begin",
    "end",
    "missing",
    "parted_t",
    "parted_us",
    "parts",
    "nodes",
    "outside",
    "worst_t",
)

Sampler = Callable[[int, int, int, int], pd.DataFrame]
"""Samples the meshes that carry a topic, from a time to a time, with a step."""


def loss_periods(losses: pd.DataFrame, publishers: pd.DataFrame, bucket_us: int, sample: Sampler) -> pd.DataFrame:
    """Return the periods in which a topic lost 2 % of its deliveries, and three times as much as it does on average.

    ``parted_t`` and ``parted_us``: from when and how long its mesh was in several ``parts``; 0 if it was whole. The
    sizes are those at ``worst_t``.
    """
    found: list[tuple[int, ...]] = []
    if len(losses) and bucket_us >= _BUCKET_US_MIN:
        for topic, begin, end, missing in _worst(losses, publishers, bucket_us).to_numpy().tolist():
            step_us = max(_SAMPLE_US_MIN, (end - begin) // _SAMPLES_MAX)
            samples = sample(topic, begin - LOSS_SLOT_US, end + LOSS_SLOT_US, step_us)
            found.append((topic, begin, end, missing, *_partition(samples[samples["parts"] > 1], step_us)))
    return pd.DataFrame(found, columns=_COLUMNS, dtype="int64")


def _worst(losses: pd.DataFrame, publishers: pd.DataFrame, bucket_us: int) -> pd.DataFrame:
    topics = publishers.groupby("topic_id")[["eligible", "reached"]].sum()
    share = (3 * (1 - topics["reached"] / topics["eligible"])).clip(lower=_SHARE_MIN)
    steps = publishers.groupby(["topic_id", "bucket"], as_index=False)["eligible"].sum()
    rows = losses.assign(bucket=losses["first_t"] // bucket_us).merge(steps, on=["topic_id", "bucket"])
    due = np.maximum(rows["due"], rows["eligible"] * LOSS_SLOT_US / bucket_us)
    rows = rows[rows["missing"] >= due * rows["topic_id"].map(share)]
    begins = (rows["topic_id"] != np.roll(rows["topic_id"], 1)) | (rows["slot"].diff() > 2)
    periods = rows.groupby(begins.cumsum()).agg(
        {"topic_id": "first", "first_t": "min", "last_t": "max", "missing": "sum"}
    )
    return periods[periods["missing"] >= _MISSING_MIN].nlargest(PERIODS_MAX, "missing")


def _partition(parted: pd.DataFrame, step_us: int) -> tuple[int, ...]:
    if not len(parted):
        return 0, 0, 0, 0, 0, 0
    worst, steps = parted.loc[parted["largest"].idxmin()], parted["bucket"]
    sizes = worst["parts"], worst["meshed"], worst["meshed"] - worst["largest"]
    return (steps.min() + 1) * step_us, steps.nunique() * step_us, *sizes, (worst["bucket"] + 1) * step_us
