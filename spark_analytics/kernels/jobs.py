"""Messages for a group. One worker gets each job, so the group's other nodes do not miss it."""

from typing import NamedTuple

import numpy as np

from dep2p.spark_analytics.kernels.due import NO_GROUP
from dep2p.spark_analytics.kernels.partials import mixed


class ReaderPairs(NamedTuple):
    """Columns with a row for each message and each reader's span that covers it. ``key``: (message, node)."""

    key: np.ndarray
    group: np.ndarray
    is_due: np.ndarray


def served_elsewhere(pairs: ReaderPairs, assigned: np.ndarray, width: int) -> np.ndarray:
    """Return the sorted keys (message, node) at which every reader is of a group that has the job.

    ``assigned``: the keys for which a log has held the message or a worker has taken it, unless it was lost there.
    """
    is_worker = pairs.group != NO_GROUP
    jobs = mixed(pairs.key // width, pairs.group)
    is_served = np.isin(jobs, jobs[is_worker & np.isin(pairs.key, assigned)])
    return np.setdiff1d(pairs.key[is_served], pairs.key[pairs.is_due & ~is_served])
