"""Spares a leaf from storing all readers of the realm. Its *scope* is a few filters that cover the topics to which it
publishes, and it learns only their readers. Pure."""

from collections import Counter
from collections.abc import Sequence
from typing import Final

from dep2p.base.topic_patterns import TOKENS_MAX, includes, matches

SCOPE_MAX: Final = 16


def is_in_scope(scope: Sequence[str], topic: str) -> bool:
    """Whether a filter of the scope matches the topic."""
    return topic in scope or any(matches(each, topic) for each in scope)


def widened(scope: Sequence[str], topic: str) -> tuple[str, ...]:
    """Return the scope with a topic added. Beyond `SCOPE_MAX` filters, those with the longest common prefix merge into
    a pattern.

    >>> widened(["alarm", *(f"sensors.{number}.temp" for number in range(15))], "sensors.hall.temp")
    ('alarm', 'sensors.>')
    """
    names = (*scope, topic)
    if len(names) <= SCOPE_MAX:
        return names
    covered = Counter(pattern for name in names for pattern in _patterns_above(name))
    shared = [pattern for pattern, count in covered.items() if count > 1]
    wide = max(shared, key=lambda each: (each.count("."), covered[each]))
    return (*(name for name in names if not includes(wide, name)), wide)


def _patterns_above(name: str) -> list[str]:
    tokens = name.split(".")
    return [".".join([*tokens[:depth], ">"]) for depth in range(min(len(tokens), TOKENS_MAX))]
