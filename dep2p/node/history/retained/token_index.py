"""Finds the topics that may match a pattern by their tokens, so that a narrow read need not test every topic. Pure."""

from collections.abc import Sequence
from typing import Final

_TOKENS_MAX: Final = 8
"""Later tokens are not indexed, which limits the memory that one long name can take."""


class TokenIndex:
    """Lists topics under each of their tokens. It cannot remove one, so its owner builds it anew when many are gone."""

    def __init__(self) -> None:
        self.count: int = 0
        self._by_place: list[dict[str, list[str]]] = [{} for _ in range(_TOKENS_MAX)]

    def add(self, topic: str) -> None:
        """List a topic."""
        self.count += 1
        for by_token, token in zip(self._by_place, topic.split(".", _TOKENS_MAX), strict=False):
            by_token.setdefault(token, []).append(topic)

    def candidates(self, pattern: str) -> Sequence[str] | None:
        """Return the topics that have a pattern's rarest token; None if it has only wildcards."""
        places = zip(self._by_place, pattern.split("."), strict=False)
        return min(
            (by_token.get(token, ()) for by_token, token in places if token not in ("*", ">")), key=len, default=None
        )
