"""The defaults of a queue that captures topics. Pure."""

from dataclasses import replace
from typing import Final

from dep2p.protocols.queues.aging.retention import has_usual_retention, kept_bounds, retains
from dep2p.protocols.queues.options import OptionsInForce, QueueOptions, with_defaults

_USUAL: Final = QueueOptions()
_RETENTION_S: Final = 7 * 86_400.0
_DEDUP_WINDOW_S: Final = 30 * 86_400.0
_DEDUP_ITEMS: Final = 20_000
_SOON_S: Final = 3_600.0
_FEW_BYTES: Final = 64 << 20
_BOUNDS: Final = ("items_max", "bytes_max")
NODE_BOUNDS_NOTE: Final = "node-bounds"


def may_remove_soon(options: OptionsInForce) -> bool:
    """Whether a captured message may leave the log before its author has learnt that it is stored."""
    items_max, bytes_max = kept_bounds(options, has_blocks=True)
    is_brief = 0 < options.retention_s < _SOON_S or 0 < options.ttl_s < _SOON_S
    return is_brief or not retains(options) or items_max < _DEDUP_ITEMS or bytes_max < _FEW_BYTES


def bounds_from_node(options: QueueOptions, of_node: QueueOptions) -> bytes:
    """Name the bounds that a capture has from its node's settings. It stores them, since the settings may change."""
    names = [each for each in _BOUNDS if getattr(options, each) == getattr(of_node, each) != getattr(_USUAL, each)]
    return " ".join(names).encode()


def unfinished_bounds(options: QueueOptions, from_node: bytes, *, has_blocks: bool) -> tuple[int, int]:
    """Return how many unfinished messages make a capture full, and how many bytes.

    A new channel makes all history unfinished. So a bound that is not the queue's own comes on top of what retention
    would keep anyway.
    """
    items_max, bytes_max = options.items_max, options.bytes_max
    kept_items, kept_bytes = kept_bounds(options, has_blocks=has_blocks) if retains(options) else (0, 0)
    if items_max == _USUAL.items_max or b"items_max" in from_node:
        items_max += kept_items
    if bytes_max == _USUAL.bytes_max or b"bytes_max" in from_node:
        bytes_max += kept_bytes
    return items_max, bytes_max


def with_capture_dedup(options: QueueOptions) -> QueueOptions:
    """Return options with a window by count: after a crash, authors bring their last messages again, however late."""
    if (options.dedup_window_s, options.dedup_items_max) != (_USUAL.dedup_window_s, _USUAL.dedup_items_max):
        return options
    return replace(options, dedup_window_s=_DEDUP_WINDOW_S, dedup_items_max=_DEDUP_ITEMS)


def with_capture_retention(options: QueueOptions) -> QueueOptions:
    """Return the options of a new queue that was given no retention."""
    if options.capture_last:
        return replace(options, retention_items=options.items_max)
    return replace(options, retention_s=None)


def options_in_force(given: QueueOptions) -> OptionsInForce:
    """Return the values that hold in a queue that was given these options."""
    options = with_defaults(given)
    return replace(options, retention_s=_RETENTION_S) if has_usual_retention(given) else options
