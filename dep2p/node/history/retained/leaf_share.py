"""The values that a leaf and its keeper hold in common. Pure.

Both sides decide by the same rule, so copies that agree on that share compare equal.
"""

from collections.abc import Sequence

from dep2p.base.topic_patterns import PatternSet, has_wildcard
from dep2p.node.history.retained.site_tags import tag_of
from dep2p.node.history.retained.table import KeptValue
from dep2p.types import PeerId, peer_id_bytes


class LeafShare:
    """The values of the leaf's scope, its own, and the wills that were published in its place."""

    def __init__(self, leaf: PeerId, scope: Sequence[str]) -> None:
        self.leaf = leaf
        self._author = peer_id_bytes(leaf)
        self._tag = tag_of(leaf)
        self._names = frozenset(scope)
        self._patterns = PatternSet[str]()
        for pattern in filter(has_wildcard, dict.fromkeys(scope)):
            self._patterns.add(tuple(pattern.split(".")), pattern)

    def has(self, value: KeptValue) -> bool:
        """Whether a value belongs to the share."""
        if value.version[2] == self._author or value.lost_site == self._tag:
            return True
        return value.topic in self._names or bool(self._patterns.match(value.topic))
