"""Counts what a reader of history lacks. Pure.

An author's captured messages form two *chains*: those of its programs, and those of its MQTT clients. Each has its own
lane to a capture, so one may pass the other's backlog. A message states its signed index in its chain.

Invariant: a count is never too high. A chain arrives in order, so an index that was passed over will not follow. An
author that has forgotten its indexes, or was restored, only goes back to lower ones.
"""

from typing import Final

from msgspec import Struct, field

_AUTHORS_MAX: Final = 4_096
"""A position must fit into a message. The losses of the authors that were silent longest are noticed, not counted."""
_KEY_BYTES: Final = 8


class ChainPlace(Struct, frozen=True, gc=False):
    """Where a message stands among those of its author that one subscription gets."""

    stream: bytes
    seqno: int
    is_from_client: bool
    index: int
    """From 1. It is 0 for a filter that the author does not count: any but a topic or a captured pattern."""
    previous: int
    """The seqno of the latest earlier message that the subscription is known to get; 0: none is known."""
    may_pass_previous: bool
    """Whether that message is in the other chain."""
    is_mixed: bool
    """Whether it follows any message of the other chain, wanted or not."""


class _ChainEnd(Struct, array_like=True, omit_defaults=True, gc=False):
    """The last message that was read."""

    seqno: int = 0
    index: int = 0
    is_cut: bool = False
    """Whether retention has removed messages since."""


class _AuthorChains(Struct, array_like=True, omit_defaults=True):
    ends: list[_ChainEnd] = field(default_factory=lambda: [_ChainEnd(), _ChainEnd()])
    """By `ChainPlace.is_from_client`."""
    is_mixed: bool = False


_UNREAD: Final = _AuthorChains()


class ReadChains(Struct, omit_defaults=True):
    """The part of a position that says how far each chain was read."""

    authors: dict[bytes, _AuthorChains] = {}
    is_whole: bool = False
    """Whether it began with all history and has forgotten nothing, so that a new chain is due from its start."""
    told_removed: int = 0
    """The removed messages that gaps have counted before their chains went on."""

    def _of(self, stream: bytes) -> _AuthorChains:
        return self.authors.get(stream[-_KEY_BYTES:], _UNREAD)

    def _end(self, place: ChainPlace) -> _ChainEnd:
        return self._of(place.stream).ends[place.is_from_client]

    def is_mixed(self, stream: bytes) -> bool:
        """Whether an author uses both chains."""
        return self._of(stream).is_mixed

    def is_ahead(self, place: ChainPlace) -> bool:
        """Whether a message is certainly unread."""
        end = self._end(place)
        return 0 < end.seqno < place.seqno and not end.is_cut

    def is_late(self, place: ChainPlace) -> bool:
        """Whether a later message of its chain was read."""
        return place.seqno < self._end(place).seqno

    def is_cut(self, place: ChainPlace) -> bool:
        """Whether it is the first of its chain since a reported removal."""
        return self._end(place).is_cut

    def may_follow_unread(self, place: ChainPlace) -> bool:
        """Whether its previous message may be from before the reader's start. In a counted chain that the reader has
        begun, the indexes decide."""
        return not (place.index and self._end(place).seqno)

    def missing_before(self, place: ChainPlace, *, lacks_previous: bool, is_log_whole: bool) -> int:
        """Return how many messages of its chain are known to be missing just before one."""
        end = self._end(place)
        if place.previous == end.seqno:
            return 0
        if place.may_pass_previous:  # a counted chain reports its own losses
            other = self._of(place.stream).ends[not place.is_from_client]
            lacks_previous &= other.seqno > place.previous and not place.index
        has_start = end.index > 0 or (not end.seqno and self.is_whole and is_log_whole)
        skipped = place.index - end.index - 1 if has_start and place.seqno > end.seqno else 0
        return max(skipped, int(lacks_previous))

    def read(self, place: ChainPlace) -> None:
        """Move past a message."""
        key = place.stream[-_KEY_BYTES:]
        author = self.authors.pop(key, None) or _AuthorChains()
        self.authors[key] = author
        author.is_mixed |= place.is_mixed
        end = author.ends[place.is_from_client]
        if place.seqno > end.seqno:
            if end.is_cut:
                removed = self.missing_before(place, lacks_previous=False, is_log_whole=False)
                self.told_removed = max(0, self.told_removed - removed)
            author.ends[place.is_from_client] = _ChainEnd(place.seqno, place.index)
        if len(self.authors) > _AUTHORS_MAX:
            self.authors = dict(list(self.authors.items())[1 + _AUTHORS_MAX // 16 :])
            self.is_whole = False

    def cut(self, stream: bytes) -> None:
        """Note that a gap has counted one removed message of a stream, or of an unknown one."""
        self.is_whole = False
        authors = [self._of(stream)] if stream else self.authors.values()
        ends = [end for each in authors for end in each.ends if end.seqno]
        for end in ends:
            end.is_cut = True
        self.told_removed += bool(ends)
