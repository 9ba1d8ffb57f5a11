"""Gives a gap to a group's worker that returns after its group has had none for too long.

Authors stop sending to a group that no member declares, so only the node of its last worker knows that it has missed
anything, and nobody knows how much.
"""

import logging
from typing import Final

import trio
from msgspec import msgpack

from dep2p.base.restart_times import DEPLOY_S, RETURN_S
from dep2p.base.seams import time
from dep2p.node.delivery.context import DeliveryContext
from dep2p.node.delivery.readers.known import KnownReaders
from dep2p.node.pubsub.joined_topics import JoinedTopics
from dep2p.protocols.delivery.readers.rows import ReaderKind, ReaderRow, RowState

_logger = logging.getLogger("dep2p.delivery")
_NOTE: Final = "lapsed groups"
_AWAY_NOTE: Final = "absent groups"
_LAPSED_MAX: Final = 256
"""A group that was removed never comes for its gap, so the oldest are forgotten."""

_Group = tuple[str, str]
"""A filter, and the name of a group on it."""


class LateGroups:
    """Follows the workers in this node's own table of readers."""

    def __init__(self, context: DeliveryContext, known: KnownReaders, joined: JoinedTopics) -> None:
        self._context = context
        self._known = known
        self._joined = joined
        self._declared = _workers(known.directory.get(known.own).rows)
        self._young: dict[_Group, float] = {}
        """When the latest run began, for each group whose workers here have all run for under a minute."""
        stored = context.notes.get(_NOTE)
        self._lapsed = dict.fromkeys(msgpack.decode(stored, type=list[_Group]) if stored else ())
        stored = context.notes.get(_AWAY_NOTE)
        self._away_since_s = dict(msgpack.decode(stored, type=list[tuple[_Group, float]]) if stored else ())
        """When each declared group's worker ended, on the wall clock, if that was too long ago for a reboot."""
        # Authors stop sending to such a group while its node is off, which this node's table never shows.
        self._lapsed |= {group: None for group, at_s in self._away_since_s.items() if time.time() - at_s >= DEPLOY_S}

    def review(self, rows: tuple[ReaderRow, ...]) -> None:
        """Handle a new version of the table."""
        before, self._declared, now = self._declared, _workers(rows), trio.current_time()
        for group in before | self._declared:
            was_open, is_open = (each.get(group) is RowState.OPEN for each in (before, self._declared))
            if is_open and not was_open and (group not in before or group in self._young):
                self._young[group] = now
            elif was_open and not is_open and now - self._young.get(group, now) >= RETURN_S:
                del self._young[group]
            if is_open and group in self._lapsed:
                del self._lapsed[group]
                self._tell(*group)
                self._store()
            # A script may raise for a gap, and would then fail in each run.
            elif group not in self._declared and self._young.pop(group, None) is None:
                self._lapsed[group] = None
                self._store()
        self._note_away(_workers(tuple(each for each in rows if each.is_late)).keys() - self._young.keys())

    def _note_away(self, groups: set[_Group]) -> None:
        if groups != self._away_since_s.keys():
            self._away_since_s = {each: self._away_since_s.get(each, time.time() - RETURN_S) for each in sorted(groups)}
            self._context.note(_AWAY_NOTE, msgpack.encode([*self._away_since_s.items()]) if groups else None)

    def _store(self) -> None:
        kept = list(self._lapsed)[-_LAPSED_MAX:]
        self._lapsed = dict.fromkeys(kept)
        self._context.note(_NOTE, msgpack.encode(kept) if kept else None)

    def _tell(self, name: str, group: str) -> None:
        if any((name, group) in _workers(tuple(each.rows)) for each in self._known.members_of(name)):
            return  # another member has kept the group going
        for each in self._joined.by_name[name].subscriptions:
            if each.group is not None and each.group.group == group:
                each.put_missed(1)
        _logger.warning(
            "the group %r subscribed to %r again after a long stop, and may have missed messages: use a queue for "
            "work that must wait",
            group,
            name,
        )


def _workers(rows: tuple[ReaderRow, ...]) -> dict[_Group, RowState]:
    return {(each.filter, each.group): each.state for each in rows if each.kind is ReaderKind.WORKER}
