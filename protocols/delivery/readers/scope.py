"""The topics whose readers a leaf holds: those to which it publishes, as a few filters. Pure."""

from collections import Counter
from collections.abc import Sequence
from typing import Final

from dep2p.base.topic_patterns import TOKENS_MAX, includes, matches

SCOPE_MAX: Final = 16


def is_in_scope(scope: Sequence[str], topic: str) -> bool:
    """Whether one of the filters matches."""
    return topic in scope or any(matches(each, topic) for each in scope)


def widened(scope: Sequence[str], topic: str) -> tuple[str, ...]:
    """Return a scope that also has the topic. When it is full, the longest common beginning becomes a pattern.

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
