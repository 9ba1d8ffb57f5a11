"""Which options of a queue somebody has chosen. Pure.

Four options lose or reorder nothing until they are chosen, and then hold as written, also at the value of their
default. A store keeps the value of every option, so a note names those that were chosen at that value.
"""

from collections.abc import Collection, Mapping
from typing import Final, Literal, Protocol, get_args

from dep2p.base.named_fields import named_fields
from dep2p.protocols.queues.options import QueueOptions, portable_options

LenientOption = Literal["max_attempts", "delay_max_s", "dead_items_max", "order"]

_LENIENT: Final[tuple[LenientOption, ...]] = get_args(LenientOption)
_USUAL: Final = portable_options(QueueOptions())
_NOTE: Final = "chosen"


class QueueWithChoices(Protocol):
    """A queue, as far as its choices concern it."""

    options: QueueOptions
    notes: dict[str, bytes]

    def set_note(self, name: str, raw: bytes | None) -> None: ...


def chosen_of(queue: QueueWithChoices) -> tuple[str, ...]:
    """Return the options of a queue that were chosen although they have their default's value."""
    return tuple(queue.notes.get(_NOTE, b"").decode("ascii", "replace").split())


def chosen_in(options: QueueOptions) -> tuple[str, ...]:
    """Return the same for an object that a program has made."""
    return _at_default(options, named_fields(options))


def is_chosen(option: LenientOption, options: QueueOptions, chosen: Collection[str]) -> bool:
    """Whether an option holds as written. ``chosen``: the result of `chosen_of`."""
    return option in chosen or getattr(options, option) != _USUAL[option]


def lets_overtake(queue: QueueWithChoices) -> bool:
    """Whether later messages may pass an earlier one of their key in an exclusive channel."""
    return queue.options.order == "best_effort" and "order" in chosen_of(queue)


def note_chosen(
    queue: QueueWithChoices, given: Mapping[str, object], chosen: Collection[str], defaults: QueueOptions
) -> bool:
    """Store what a `create` has chosen, or its node's ``defaults`` for it. Return whether that is new.

    A repeated `create` counts too, because releases before 0.15.0 stored no choices.
    """
    named = () if given.keys() >= _USUAL.keys() else given  # a `QueueOptions` object sends all options
    of_node = [each for each in chosen_in(defaults) if each not in given]
    names = _at_default(queue.options, {*chosen_of(queue), *named, *chosen, *of_node})
    if names == chosen_of(queue):
        return False
    queue.set_note(_NOTE, " ".join(names).encode())
    return True


def _at_default(options: QueueOptions, names: Collection[str]) -> tuple[str, ...]:
    return tuple(each for each in _LENIENT if each in names and getattr(options, each) == _USUAL[each])
