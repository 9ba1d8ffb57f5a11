"""Tells an option that nobody has set from one that was set to its default, wherever options travel. Pure.

The difference matters: ``max_attempts=None`` and ``max_attempts=5`` both mean five attempts, but only the first waits
minutes between them. A queue's options therefore have two forms:

| Form | An option that nobody has set | Where |
|---|---|---|
| *given*, a `QueueOptions` | is None | programs, and a queue's stored definition |
| *in force*, with the list ``chosen`` | has its default value, and is not in the list | requests and replies |

So ``chosen`` names the options that were set to the same value as their default. Any other value shows by itself that
it was set. `dep2p.protocols.queues.registry.option_notes` has a third form, which is stored.
"""

from collections.abc import Collection, Mapping
from typing import Any, Final

from dep2p.protocols.queues.options import (
    DEFAULTS,
    OptionsInForce,
    QueueOptions,
    compact_options,
    options_as_dict,
    with_defaults,
)

_CAN_BE_CHOSEN: Final = ("max_attempts", "delay_max_s", "dead_items_max", "order")
"""The options that ``chosen`` may name: all that may be None, but ``retention_s``."""
_SENT_BY_OBJECT: Final = compact_options(with_defaults(QueueOptions())).keys()
"""The options that each request has which was made from a `QueueOptions`."""


# From the given form


def chosen_in(given: QueueOptions) -> tuple[str, ...]:
    """Return the names of the options that were set to their default's value."""
    if isinstance(given, OptionsInForce):  # a program passes on what `info` has reported, and so has chosen nothing
        return ()
    return tuple(name for name in _CAN_BE_CHOSEN if getattr(given, name) == DEFAULTS[name])


def request_options(given: QueueOptions | Mapping[str, object]) -> tuple[dict[str, Any], tuple[str, ...]]:
    """Return the fields ``options`` and ``chosen`` of a `create` request.

    An object sends a value for each option. A mapping sends only the options that it sets, and so needs no list.
    """
    if isinstance(given, QueueOptions):
        return options_as_dict(with_defaults(given)), chosen_in(given)
    return {name: value for name, value in given.items() if value is not None or name not in DEFAULTS}, ()


# Back to the given form


def given_in_request(options: Mapping[str, object], chosen: Collection[str]) -> dict[str, object]:
    """Undo `request_options`: return the options that the caller gave, with None for those that it left unset."""
    is_from_mapping = not options.keys() >= _SENT_BY_OBJECT
    return dict(options) if is_from_mapping else _with_unset(options, DEFAULTS, chosen)


def given_in_reply(in_force: OptionsInForce, chosen: Collection[str]) -> QueueOptions:
    """Return the options that a queue was given, from those that it has reported. ``retention_s`` keeps its value."""
    return QueueOptions(**_with_unset(compact_options(in_force), _CAN_BE_CHOSEN, chosen))


def _with_unset(values: Mapping[str, object], names: Collection[str], chosen: Collection[str]) -> dict[str, Any]:
    """Return the values, with None for each of ``names`` that has its default without having been chosen."""
    unset = [name for name in names if name not in chosen and values[name] == DEFAULTS[name]]
    return {**values, **dict.fromkeys(unset)}
