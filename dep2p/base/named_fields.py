"""Lets a dataclass of settings tell a value that its caller has chosen from an equal default."""

from typing import Any, ClassVar, Self


class RemembersNames:
    """The base of a dataclass that remembers the keywords with which it was made."""

    __slots__ = ("_named",)
    __dataclass_fields__: ClassVar[dict[str, Any]]

    def __new__(cls, *_values: object, **named: object) -> Self:
        made = super().__new__(cls)
        object.__setattr__(made, "_named", frozenset(named))
        return made


def named_fields(settings: RemembersNames) -> frozenset[str]:
    """Return the fields that the caller has named. A copy has none, also one of `dataclasses.replace`, which names
    all."""
    named: frozenset[str] = getattr(settings, "_named", frozenset[str]())
    return named if len(named) < len(settings.__dataclass_fields__) else frozenset()
