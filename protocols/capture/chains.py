"""Counts the messages that a reader of history has missed, from the indexes that their authors have signed. Pure.

An author's captured messages form two *chains*: those of its programs, and those of its MQTT clients. Each has its own
lane to a capture, so one may pass the other's backlog. A message states its signed index in its chain.

Invariant: a count is never too high. A chain arrives in order, so an index that was passed over will not follow. An
author that has forgotten its indexes, or was restored, only goes back to lower ones.
"""

from typing import Final

from msgspec import Struct, field

_AUTHORS_MAX: Final = 4_096
"""The most authors that a position tracks, so that the position fits into one request.

The least recently read authors are dropped. A reader still notices their lost messages, but cannot count them.
"""
_KEY_BYTES: Final = 8


class ChainPlace(Struct, frozen=True, gc=False):
    """A message's index and predecessor among those of its author's messages that match one subscription."""

    stream: bytes
    seqno: int
    is_from_client: bool
    index: int
    """The message's index in its chain, from 1.

    It is 0 unless the subscription is to a single topic or to a captured pattern, since authors keep no other counts.
    """
    previous: int
    """The seqno of the author's latest earlier message that is known to match the subscription; 0 if none is known."""
    may_pass_previous: bool
    """Whether ``previous`` is in the author's other chain, and may therefore arrive after this message."""
    is_mixed: bool
    """Whether the author's previous message, on this topic or under a captured pattern, is in its other chain."""


class _ChainEnd(Struct, array_like=True, omit_defaults=True, gc=False):
    """The last message that a reader has read of one chain."""

    seqno: int = 0
    index: int = 0
    is_cut: bool = False
    """Whether retention has removed unread messages that may have followed the last read message of this chain."""


class _AuthorChains(Struct, array_like=True, omit_defaults=True):
    ends: list[_ChainEnd] = field(default_factory=lambda: [_ChainEnd(), _ChainEnd()])
    """The last read message from the author's programs, and the last from its MQTT clients."""
    is_mixed: bool = False


_UNREAD: Final = _AuthorChains()


class ReadChains(Struct, omit_defaults=True):
    """The part of a position that says how far each chain was read."""

    authors: dict[bytes, _AuthorChains] = {}
    is_whole: bool = False
    """Whether the reader began with all history and still tracks every author. A new chain must then begin at index
    1."""
    told_removed: int = 0
    """How many removed messages were already reported as gaps, and must not be counted again when their chains
    continue."""

    def _of(self, stream: bytes) -> _AuthorChains:
        return self.authors.get(stream[-_KEY_BYTES:], _UNREAD)

    def _end(self, place: ChainPlace) -> _ChainEnd:
        return self._of(place.stream).ends[place.is_from_client]

    def is_mixed(self, stream: bytes) -> bool:
        """Whether an author has published both from programs and from MQTT clients."""
        return self._of(stream).is_mixed

    def is_ahead(self, place: ChainPlace) -> bool:
        """Whether a message is certainly unread, because it is later than the last one that was read of its chain."""
        end = self._end(place)
        return 0 < end.seqno < place.seqno and not end.is_cut

    def is_late(self, place: ChainPlace) -> bool:
        """Whether a message is out of order, because a later one of its chain was already read."""
        return place.seqno < self._end(place).seqno

    def is_cut(self, place: ChainPlace) -> bool:
        """Whether a message is the first of its chain since the reader was told that retention had removed some."""
        return self._end(place).is_cut

    def may_follow_unread(self, place: ChainPlace) -> bool:
        """Whether the predecessor of the message at ``place`` may be unread only because the reader started later.

        It is False once the reader has read a message of a chain with indexes, which then show what is missing.
        """
        return not (place.index and self._end(place).seqno)

    def missing_before(self, place: ChainPlace, *, lacks_previous: bool, is_log_whole: bool) -> int:
        """Return how many messages of a chain are certainly missing directly before the message at ``place``.

        ``lacks_previous``: the reader has not had the message ``place.previous``. ``is_log_whole``: the log has all its
        history, so a chain that begins above index 1 has lost messages.
        """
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
        """Advance a chain's read position to the message at ``place``, unless a later message was already read."""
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
        """Record that one removed message of an author's stream was reported as a gap. An empty ``stream`` means any
        author."""
        self.is_whole = False
        authors = [self._of(stream)] if stream else self.authors.values()
        ends = [end for each in authors for end in each.ends if end.seqno]
        for end in ends:
            end.is_cut = True
        self.told_removed += bool(ends)
