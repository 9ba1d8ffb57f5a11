"""Sizes at which a few messages reach all that a long history does: blocks, a deep index on disk, and evictions."""

from contextlib import ExitStack, contextmanager
from unittest.mock import patch

SIZES = {
    "storage.sqlite.history.BlockHistory.block_items": 8,
    "protocols.capture.key_set._LEAF_KEYS": 6,
    "protocols.capture.key_set._CHILDREN": 4,
    "protocols.capture.key_set._SPARE_PAGES": 0,
    "protocols.queues.recent._BYTES_MAX": 4_000,
    "protocols.queues.body_sizes._COARSE_ITEMS": 16,
    "node.queues.broker.time_search._TAIL_ITEMS": 16,
    "protocols.queues.time_stretches._FINENESS": 2,
    "node.history.capture.repairing.repair.LONG_JOB_ITEMS": 8,
    "node.history.capture.index.latest_seqnos._KEPT": 4,
    "node.history.capture.index.latest_seqnos._FEW": 4,
    "node.history.capture.index.log_copy._LONG_BACKLOG": 16,
    "node.history.capture.index.log_copy._SHORT_BACKLOG": 4,
    "node.history.capture.index.log_copy._UNSAVED_PER_STREAM": 1,
    "node.history.capture.recording.last_value_index._UNSAVED_PER_TOPIC": 1,
}


@contextmanager
def small_blocks():
    with ExitStack() as stack:
        for name, size in SIZES.items():
            stack.enter_context(patch(f"dep2p.{name}", size))
        yield
