"""What the realm owes its members. It follows from the calendar and from who has met whom."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from itertools import combinations
from typing import Final

from tests.simulation.calendar.plan import ADMINS, DAY_S, FOUNDER

CERTIFICATE_S: Final = 12 * DAY_S
"""A certificate lasts 14 days. It can be a day old when an admin has nothing to renew, and a clock can be off."""
CLOCK_ERROR_MAX_S: Final = DAY_S / 2
"""A governed realm owes nothing to a member whose clock is further off: it cannot tell which certificates are valid."""


@dataclass(frozen=True)
class Memory:
    """What a member has been told. A backup or a power cut takes it back to an earlier one."""

    places: Mapping[int, int]
    """The other members, and the number of the address at which it last met each. For a leaf, only its last hub."""
    renewed_s: float
    """The last time at which it, or a member that it has met since, was with an admin."""
    removals: frozenset[int] = frozenset()


@dataclass
class MemberModel:
    """One member, as the calendar has it."""

    memory: Memory
    stored: Memory
    """The part of its memory that a power cut must not take: removals, and what it had at its last shutdown."""
    backup: Memory
    place: int = 0
    clock_error_s: float = 0.0


class RealmModel:
    """All members, from the day on which they all met."""

    def __init__(self, members: int, founded_s: float, *, is_governed: bool, leaves: int = 0) -> None:
        first = Memory(dict.fromkeys(range(members), 0), founded_s)
        self.members = [MemberModel(first, first, first) for _ in range(members)]
        self.leaves = range(members - leaves, members)
        invited = Memory({FOUNDER: 0}, founded_s)
        for leaf in self.leaves:
            self.members[leaf] = MemberModel(invited, invited, invited)
        self.removed: set[int] = set()
        self.is_governed = is_governed

    def groups(self, awake: Iterable[int], now_s: float, least: int = 2) -> list[list[int]]:
        """Return the groups of valid full members that can reach each other, and so have to meet.

        Two can reach each other if one has met the other at its present address, or through further members.
        """
        honest = [each for each in awake if self.is_served(each) and each not in self.leaves]
        pairs = [(a, b) for a, b in combinations(honest, 2) if self._can_dial(a, b) or self._can_dial(b, a)]
        return [group for group in _connected(honest, pairs) if len(group) >= least and self._is_valid(group, now_s)]

    def is_served(self, member: int) -> bool:
        """Whether the realm owes anything to this member."""
        return member not in self.removed and self._can_tell_time(member)

    def finds_hub(self, leaf: int, group: list[int]) -> bool:
        """Whether a leaf has to find a hub, because its last one is in the group and has not moved."""
        return any(self._can_dial(leaf, each) for each in group)

    def attached(self, leaf: int, hub: int) -> None:
        """Note a leaf's hub. A power cut may leave it with any hub that it has had since its last shutdown."""
        model, places = self.members[leaf], {hub: self.members[hub].place}
        model.memory = replace(model.memory, places=places)
        model.stored = replace(model.stored, places=places if places == model.stored.places else {})

    def informed(self, leaf: int, hub: int) -> None:
        """Note that a leaf has its hub's key. It need not list the removed members, and must refuse them."""
        model = self.members[leaf]
        model.memory = replace(model.memory, removals=model.memory.removals | self.members[hub].memory.removals)

    def has_admin(self, group: Iterable[int]) -> bool:
        """Whether the group has an admin that has to renew certificates."""
        return self.is_governed and any(each in ADMINS for each in group)

    def met(self, group: list[int], now_s: float) -> None:
        """Note that all members of a group are connected with each other."""
        memories = [self.members[each].memory for each in group]
        places = {each: self.members[each].place for each in group}
        renewed_s = now_s if self.has_admin(group) else max(each.renewed_s for each in memories)
        removals = frozenset(removed for each in memories for removed in each.removals)
        for each, memory in zip(group, memories, strict=True):
            self.members[each].memory = Memory({**memory.places, **places}, renewed_s, removals)
            self.members[each].stored = replace(self.members[each].stored, removals=removals)

    def remove(self, member: int, admin: int) -> None:
        """Note a removal, which is on the admin's disk at once."""
        self.removed.add(member)
        signer = self.members[admin]
        signer.memory = replace(signer.memory, removals=signer.memory.removals | {member})
        signer.stored = replace(signer.stored, removals=signer.stored.removals | {member})

    def _can_dial(self, a: int, b: int) -> bool:
        return self.members[a].memory.places.get(b) == self.members[b].place

    def _can_tell_time(self, member: int) -> bool:
        return not self.is_governed or abs(self.members[member].clock_error_s) <= CLOCK_ERROR_MAX_S

    def _is_valid(self, group: list[int], now_s: float) -> bool:
        if not self.is_governed or self.has_admin(group):
            return True
        return any(now_s - self.members[each].memory.renewed_s < CERTIFICATE_S for each in group)


def _connected(members: Iterable[int], pairs: Iterable[tuple[int, int]]) -> list[list[int]]:
    """Return the connected components of a graph."""
    group_of = {each: [each] for each in members}
    for a, b in pairs:
        merged = sorted({*group_of[a], *group_of[b]})
        group_of |= dict.fromkeys(merged, merged)
    return [group for each, group in group_of.items() if group[0] == each]
