"""Converts between options that may be None, and the form in which they travel. Pure.

Requests and replies have a value for each option, and the list ``chosen`` names those that were set to their default.
Release 0.15.0 also stored that form, with the list in a note, and a moving shard still travels in it.
"""

from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Any, Final

from dep2p.protocols.queues.options import (
    DEFAULTS,
    OptionsInForce,
    QueueOptions,
    compact_options,
    options_as_dict,
    with_defaults,
)

_LISTED: Final = ("max_attempts", "delay_max_s", "dead_items_max", "order")
_ALWAYS_SENT: Final = compact_options(with_defaults(QueueOptions())).keys()
_CHOSEN_NOTE: Final = "chosen"
_RETENTION_NOTE: Final = "usual-retention"
"""Marked a capture whose retention nobody had set. It held ``retention_s``, and counted only while that matched."""
OPTION_NOTES: Final = (_CHOSEN_NOTE, _RETENTION_NOTE)


def chosen_in(options: QueueOptions) -> tuple[str, ...]:
    """Return the list ``chosen`` for some options. Those that a queue has reported do not tell, so they choose none."""
    if isinstance(options, OptionsInForce):
        return ()
    return tuple(name for name in _LISTED if getattr(options, name) == DEFAULTS[name])


def request_options(options: QueueOptions | Mapping[str, object]) -> tuple[dict[str, Any], tuple[str, ...]]:
    """Return ``options`` and ``chosen`` for a `create` request. A None in a mapping leaves its option to the node."""
    if isinstance(options, QueueOptions):
        return options_as_dict(with_defaults(options)), chosen_in(options)
    return {name: value for name, value in options.items() if not (value is None and name in DEFAULTS)}, ()


def given_in_request(options: Mapping[str, object], chosen: Collection[str]) -> dict[str, object]:
    """Return the options of a `create` request, with None for those that its `QueueOptions` object left open."""
    is_object = options.keys() >= _ALWAYS_SENT
    return {**options, **(_left_open(options, chosen, DEFAULTS) if is_object else {})}


def given_in_reply(options: OptionsInForce, chosen: Collection[str]) -> QueueOptions:
    """Return the options that a queue has reported, with None for those that nobody has set, except ``retention_s``."""
    values = compact_options(options)
    values.update(_left_open(values, chosen, _LISTED))
    return QueueOptions(**values)


def given_in_notes(options: OptionsInForce, notes: Mapping[str, bytes]) -> QueueOptions:
    """Return the options that a queue was given, from the values and the notes that releases up to 0.15.0 stored."""
    given = given_in_reply(options, notes.get(_CHOSEN_NOTE, b"").decode("ascii", "replace").split())
    is_marked = notes.get(_RETENTION_NOTE) == b"%d" % options.retention_s
    has_usual_retention = is_marked and not (options.retention_items or options.retention_bytes)
    return replace(given, retention_s=None) if has_usual_retention else given


def notes_of_shard(given: QueueOptions) -> dict[str, bytes]:
    """Return the notes from which `given_in_notes` restores the options of a shard, which is never a capture."""
    return {_CHOSEN_NOTE: " ".join(chosen).encode()} if (chosen := chosen_in(given)) else {}


def _left_open(values: Mapping[str, object], chosen: Collection[str], names: Collection[str]) -> dict[str, None]:
    return {name: None for name in names if name not in chosen and values[name] == DEFAULTS[name]}
