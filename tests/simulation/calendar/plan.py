"""The calendar of a seed. It does not depend on what the nodes do, so every release gets the same one.

Two years pass as gaps, in which every machine is off or suspended, between short episodes in which a few are awake.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from random import Random
from typing import Final, Literal

DAY_S: Final = 86_400.0
YEARS_S: Final = 730 * DAY_S
FOUNDER: Final = 0
ADMINS: Final = (FOUNDER, 1, 2)
"""The members that govern. In an open realm the others could, and do not."""
MEMBERS_MIN: Final = 5
IN_1970: Final = float("-inf")
"""The clock error of a device that starts without a battery."""

_AWAKE_MAX: Final = 5
_REGULARS: Final = 4
"""Members besides the admins that are awake more often, so that one fault meets the results of another."""
_SHORT_GAPS_DAYS: Final = (0.6, 0.6, 0.6, 2.6, 2.6, 9.0, 17.0)
_CLOCK_ERRORS_S: Final = (300.0, -300.0, 7_200.0, -32_400.0, 3 * DAY_S, -20 * DAY_S, 365 * DAY_S, IN_1970, IN_1970)

Ending = Literal["shutdown", "suspend", "power cut"]
StepKind = Literal["remove", "retire", "set clock", "move", "reboot"]
_ENDINGS: Final[tuple[Ending, ...]] = ("shutdown", "shutdown", "power cut", "suspend")


@dataclass(frozen=True)
class Step:
    """Something that happens to a running member. ``admin`` signs a removal."""

    kind: StepKind
    member: int
    admin: int = FOUNDER


@dataclass
class Episode:
    """A gap, and the minutes after it. The fields are in the order of events."""

    gap_s: float
    counts_sleep: bool = False
    """The monotonic clock goes on through the gap, as in a paused virtual machine."""
    restored: list[int] = field(default_factory=list[int])
    moved: list[int] = field(default_factory=list[int])
    clock_errors_s: dict[int, float] = field(default_factory=dict[int, float])
    starts_s: dict[int, float] = field(default_factory=dict[int, float])
    """The members that are awake, and when each starts or resumes."""
    steps: list[Step] = field(default_factory=list[Step])
    linger_s: float = 0.0
    endings: dict[int, Ending] = field(default_factory=dict[int, Ending])
    backed_up: list[int] = field(default_factory=list[int])


@dataclass(frozen=True)
class Calendar:
    """Everything that happens to one realm. Each member also has a backup of the day of founding."""

    members: int
    is_governed: bool
    episodes: list[Episode]
    leaves: int = 0
    """How many of the members are leaves: the last ones."""


def plan(seed: int, members: int, episodes: int, leaves: int = 0) -> Calendar:
    """Return the calendar of a seed. Even seeds have an open realm, and odd ones a governed realm."""
    rng = Random(f"calendar {seed}")
    planner, retires_in = _Planner(rng, members), rng.randrange(max(1, episodes // 2))
    gaps_s = _gaps_s(rng, episodes)
    planned = [planner.episode(gap_s, retires=number == retires_in) for number, gap_s in enumerate(gaps_s)]
    return Calendar(members, seed % 2 == 1, planned, leaves)


class _Planner:
    def __init__(self, rng: Random, members: int) -> None:
        self._rng = rng
        others = list(range(len(ADMINS), members))
        self._regulars = [*ADMINS, *rng.sample(others, min(_REGULARS, len(others)))]
        self._present = list(range(members))
        """All but a retired founder. A removed member still starts, often from a backup that knows of no removal."""
        self._removed: list[int] = []
        self._suspended: list[int] = []
        self._wrong_clocks: list[int] = []

    def episode(self, gap_s: float, *, retires: bool) -> Episode:
        rng, awake = self._rng, self._awake(retires=retires)
        episode = Episode(gap_s, counts_sleep=rng.random() < 0.2)
        for member in awake:
            self._wake(member, episode)
        if len(self._suspended) <= 1 and rng.random() < 0.1:
            self._start_early(awake[0], episode)
        episode.steps = [*self._removals(awake, retires=retires), *self._changes(awake)]
        if any(each in self._removed for each in awake):
            # The longer time is past the 30 s after which a node that has heard no witness admits its peers.
            episode.linger_s = rng.choice((5.0, 5.0, 40.0))
        for member in awake:
            episode.endings[member] = rng.choice(_ENDINGS if member in self._present else _ENDINGS[:-1])
        self._suspended = [each for each in awake if episode.endings[each] == "suspend"]
        episode.backed_up = [each for each in awake if each not in self._removed and rng.random() < 0.25]
        return episode

    def _awake(self, *, retires: bool) -> list[int]:
        rng, awake = self._rng, dict.fromkeys(self._suspended)
        if retires:
            awake |= dict.fromkeys([FOUNDER, rng.choice(ADMINS[1:])])
        if self._removed and rng.random() < 0.3:
            awake[rng.choice(self._removed)] = None
        count = rng.randint(2, min(_AWAKE_MAX, len(self._present)))
        while len(awake) < count:
            member = rng.choice(self._regulars if rng.random() < 0.75 else self._present)
            if member in self._present:
                awake[member] = None
        return list(awake)

    def _wake(self, member: int, episode: Episode) -> None:
        rng = self._rng
        episode.starts_s[member] = 0.0
        if member not in self._suspended:
            episode.starts_s[member] = rng.uniform(0, 3)
            if rng.random() < (0.6 if member in self._removed else 0.1):
                episode.restored.append(member)
        if rng.random() < 0.1:
            episode.moved.append(member)
        if member not in self._wrong_clocks and rng.random() < 0.12:
            episode.clock_errors_s[member] = rng.choice(_CLOCK_ERRORS_S)
            self._wrong_clocks.append(member)

    def _start_early(self, member: int, episode: Episode) -> None:
        """Let one member wait at a new address until its dials have slowed down. Only they can find the others."""
        lead_s = self._rng.uniform(60, 150)
        episode.starts_s = {each: 0.0 if each == member else at_s + lead_s for each, at_s in episode.starts_s.items()}
        if member not in episode.moved:
            episode.moved.append(member)

    def _removals(self, awake: list[int], *, retires: bool) -> Iterator[Step]:
        rng = self._rng
        if retires:
            self._present.remove(FOUNDER)
        admins = [each for each in ADMINS if each in awake and each in self._present and each not in self._wrong_clocks]
        if retires and admins and rng.random() < 0.5:
            yield Step("retire", FOUNDER, rng.choice(admins))
        removable = [each for each in self._regulars if each not in ADMINS and each not in self._removed]
        if admins and len(removable) > 1 and rng.random() < 0.2:
            self._removed.append(rng.choice(removable))
            yield Step("remove", self._removed[-1], rng.choice(admins))

    def _changes(self, awake: list[int]) -> Iterator[Step]:
        rng = self._rng
        for member in awake:
            if member in self._wrong_clocks and rng.random() < 0.65:
                self._wrong_clocks.remove(member)
                yield Step("set clock", member)
        if rng.random() < 0.15:
            yield Step("move" if rng.random() < 0.5 else "reboot", rng.choice(awake))


def _gaps_s(rng: Random, count: int) -> list[float]:
    """Return nights, weekends and holidays, and a few long absences that fill the two years."""
    gaps_s = [rng.choice(_SHORT_GAPS_DAYS) * DAY_S for _ in range(count)]
    shares = {number: rng.uniform(0.2, 1) for number in rng.sample(range(count), max(1, count // 4))}
    rest_s = max(0.0, YEARS_S - sum(gaps_s))
    return [gap_s + rest_s * shares.get(number, 0.0) / sum(shares.values()) for number, gap_s in enumerate(gaps_s)]
