"""Chooses the members that get a new message, from the rows that read its topic. Pure."""

from collections.abc import Container, Iterable

from msgspec import Struct, structs

from dep2p.protocols.delivery.readers.rows import ORDERED_KINDS, ReaderKind, ReaderRow, RowState
from dep2p.types import PeerId


class TopicMember(Struct, frozen=True):
    """A member with rows that read the topic."""

    peer: PeerId
    rows: list[ReaderRow]
    is_up: bool
    away_s: float


class TopicGroupWorkers(Struct):
    """The members that work in one group."""

    running: list[PeerId] = []
    expected: list[PeerId] = []
    """They get jobs only while no other runs."""
    standing_by: list[PeerId] = []
    """Those of the expected that are sites and are up. They store jobs for clients that are away."""

    @property
    def preferred(self) -> list[PeerId]:
        """The members among which a new job's worker is chosen."""
        return self.running or self.standing_by or self.expected


class Addressees(Struct):
    """Who gets the message."""

    readers: list[PeerId] = []
    """Each of them does."""
    plain: list[PeerId] = []
    """Those of the readers that have only programs' subscriptions, without a group."""
    capturing: list[PeerId] = []
    patterns: list[str] = []
    """Of the captures."""
    groups: dict[bytes, TopicGroupWorkers] = {}
    """One member of each does."""
    viewers: list[PeerId] = []
    lapsed: list[PeerId] = []
    """Subscribers that have been away for too long. They get a gap instead."""
    unserved: list[PeerId] = []
    """The same for one worker of each group that has no other."""
    closing: list[PeerId] = []
    """Members that are up, and whose subscription has just ended."""
    has_undeclared: bool = False
    """Whether the workers are among the readers, and choose among themselves."""

    @property
    def workers(self) -> dict[bytes, list[PeerId]]:
        """The members among which each group's worker is chosen."""
        return {key: each.preferred for key, each in self.groups.items()}


def with_kinds(members: Iterable[TopicMember], kinds: Container[ReaderKind]) -> list[TopicMember]:
    """Return the members with only some of their rows."""
    return [structs.replace(each, rows=[row for row in each.rows if row.kind in kinds]) for each in members]


def address(members: Iterable[TopicMember], patience_s: float) -> Addressees:
    """Return the addressees of a message that waits for subscribers which have been away for less than that time."""
    found, lapsed_workers = Addressees(), dict[bytes, PeerId]()
    for member in members:
        rows = [each for each in member.rows if _counts(each, is_up=member.is_up)]
        kinds = {each.kind for each in rows}
        patterns = [each.filter for each in rows if each.is_capture]
        is_awaited = member.is_up or member.away_s < patience_s
        if patterns:
            found.readers.append(member.peer)
            found.capturing.append(member.peer)
            found.patterns += [each for each in dict.fromkeys(patterns) if each not in found.patterns]
        elif not is_awaited:
            if ReaderKind.PROGRAM in kinds:
                found.lapsed.append(member.peer)
        elif kinds & ORDERED_KINDS:
            found.readers.append(member.peer)
            if ReaderKind.SESSIONS not in kinds:
                found.plain.append(member.peer)
        elif ReaderKind.VIEWER in kinds:
            found.viewers.append(member.peer)
        elif any(each.kind is ReaderKind.PROGRAM for each in member.rows):
            found.closing.append(member.peer)
        if is_awaited:
            _add_workers(found.groups, member, rows)
            found.has_undeclared |= ReaderKind.UNDECLARED in kinds
        else:
            lapsed_workers |= {each.group_key: member.peer for each in rows if each.is_worker}
    found.unserved = [peer for key, peer in lapsed_workers.items() if key not in found.groups]
    found.lapsed = list(dict.fromkeys([*found.lapsed, *found.unserved]))
    if found.has_undeclared:
        _leave_choice_to_workers(found)
    return found


def _counts(row: ReaderRow, *, is_up: bool) -> bool:
    if is_up:
        return row.state is not RowState.CLOSED
    return row.kind not in (ReaderKind.VIEWER, ReaderKind.JOINED)


def _leave_choice_to_workers(found: Addressees) -> None:
    """An undeclared reader may be a worker. So all workers get the message, and agree who takes it."""
    workers = {peer: None for each in found.workers.values() for peer in each}
    workers |= {peer: None for each in found.groups.values() for peer in each.standing_by}
    found.readers = list(dict.fromkeys(found.readers) | workers)
    found.plain = [each for each in found.plain if each not in workers]
    found.groups = {}


def _add_workers(groups: dict[bytes, TopicGroupWorkers], member: TopicMember, rows: list[ReaderRow]) -> None:
    for row in rows:
        if row.is_worker:
            workers = groups.setdefault(row.group_key, TopicGroupWorkers())
            if member.is_up and row.state is RowState.OPEN:
                workers.running.append(member.peer)
            else:
                workers.expected.append(member.peer)
                if member.is_up and row.kind is ReaderKind.SHARE:
                    workers.standing_by.append(member.peer)
