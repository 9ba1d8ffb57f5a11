"""Keeps for each program of a restarted node what the node's other programs get before it is back.

A sender forgets a message when one subscription has handled it, so only this node can still serve the others.
Subscriptions have no names: one that ends leaves a vacancy under its filter, and the next with that filter fills it.

Invariant: a vacancy counts every matching message that another subscription has got and has not returned. The counts
are stored, so the program gets either the messages, from memory, or a gap of their number.
"""

import math
from collections import deque
from collections.abc import Iterable, Iterator
from typing import Final

import trio
from msgspec import Struct, field, msgpack

from dep2p.base.topic_patterns import PatternSet, has_wildcard, pattern_tokens
from dep2p.delivery.context import DeliveryContext
from dep2p.gossipsub.absent_subscribers import RETURN_S, SHUTDOWN_S
from dep2p.gossipsub.rpc import RpcMessage
from dep2p.pubsub.subscription import Subscription
from dep2p.types import PeerId

_NOTE: Final = "vacancies "
_OVERHEAD_BYTES: Final = 1_024
"""About the memory of the objects around a kept message."""
_ID_BYTES: Final = 256
"""At most the memory of a message that a vacancy only tells apart from others."""


class PassedMessage(Struct, frozen=True):
    """A message that other subscriptions have got."""

    message: RpcMessage
    author: PeerId
    payload: bytes
    origin: object | None
    """The handle that has published it."""

    @property
    def size_bytes(self) -> int:
        """Its size in a subscription's buffer."""
        return len(self.payload) + self.message.headers.size_bytes


class Vacancy(Struct, eq=False):
    """The place of one subscription."""

    name: str
    until_s: float
    is_from_last_run: bool = False
    """Otherwise its program has just exited, and is a reader only if the node stops too."""
    lost: int = 0
    passed: dict[bytes, PassedMessage | None] = field(default_factory=dict[bytes, PassedMessage | None])
    """By id, in order. None stands for a message that was not kept."""

    @property
    def count(self) -> int:
        """All that its program has missed."""
        return self.lost + len(self.passed)


class _Places(Struct):
    """The subscriptions with one filter."""

    name: str
    filled: int = 0
    behind: dict[Subscription, int] = field(default_factory=dict[Subscription, int])
    """What open subscriptions would lose in a crash."""
    vacant: list[Vacancy] = field(default_factory=list[Vacancy])


class _StoredPlaces(Struct, array_like=True, frozen=True):
    count: int
    lost: int


class ProgramVacancies:
    """It is told of the subscriptions of programs that are in no group."""

    def __init__(self, context: DeliveryContext) -> None:
        self.armed_at: float = math.inf
        self._context = context
        self._places: dict[str, _Places] = {}
        self._open: dict[Subscription, _Places] = {}
        self._patterns: PatternSet[_Places] = PatternSet()
        self._returning: deque[Vacancy] = deque()
        self._exited: deque[Vacancy] = deque()
        """Both are in the order of their deadlines, and may hold vacancies that have been filled."""
        self._overdue: dict[str, list[Vacancy]] = {}
        self._kept: dict[bytes, PassedMessage] = {}
        """By id. The vacancies share them."""
        self._kept_bytes = 0

    def restore(self) -> None:
        """Expect the subscriptions of the last run."""
        until_s, notes = trio.current_time() + RETURN_S, self._context.notes
        for name in [key.removeprefix(_NOTE) for key in notes if key.startswith(_NOTE)]:
            places, stored = self._places_of(name), msgpack.decode(notes[_NOTE + name], type=_StoredPlaces)
            # Nothing tells which of them is which, so each is told of the largest loss.
            vacancies = [Vacancy(name, until_s, is_from_last_run=True, lost=stored.lost) for _ in range(stored.count)]
            places.vacant += vacancies
            self._returning += vacancies
        self._context.due.schedule(self)

    def _places_of(self, name: str) -> _Places:
        if name not in self._places:
            self._places[name] = _Places(name)
            if has_wildcard(name):
                self._patterns.add(pattern_tokens(name), self._places[name])
        return self._places[name]

    def _save(self, places: _Places) -> None:
        lost = max([0, *places.behind.values(), *(each.count for each in places.vacant)])
        stored = _StoredPlaces(places.filled + len(places.vacant), lost)
        self._context.note(_NOTE + places.name, msgpack.encode(stored) if stored.count else None)
        if not stored.count:
            del self._places[places.name]
            if has_wildcard(places.name):
                self._patterns.remove(pattern_tokens(places.name))

    # Subscriptions

    def fill(self, name: str, subscription: Subscription) -> Vacancy | None:
        """Count a new subscription, and return its vacancy if it is back from the last run."""
        places = self._open[subscription] = self._places_of(name)
        places.filled += 1
        # The latest comes first: a program that subscribes twice must not take the messages of another.
        candidates = places.vacant or self._overdue.get(name)
        vacancy = candidates.pop() if candidates else None
        self._save(places)
        return vacancy if vacancy is not None and vacancy.is_from_last_run else None

    def set_behind(self, subscription: Subscription, count: int) -> None:
        """Store how many messages only this subscription still has."""
        places = self._open.get(subscription)
        if places is not None and count != places.behind.get(subscription, 0):
            places.behind[subscription] = count
            self._save(places)

    def vacate(self, subscription: Subscription, left: Iterable[bytes], lost: int) -> Vacancy:
        """Count a subscription that has ended, the messages that it leaves to the others, and further ones."""
        places = self._open.pop(subscription)
        places.filled -= 1
        vacancy = Vacancy(places.name, trio.current_time() + SHUTDOWN_S, lost=lost, passed=dict.fromkeys(left))
        places.vacant.append(vacancy)
        if places.behind.pop(subscription, 0) != vacancy.count:
            self._save(places)
        self._exited.append(vacancy)
        self._context.due.schedule(self)
        return vacancy

    def reduce(self, vacancy: Vacancy, handled: Iterable[bytes], told: int) -> None:
        """Forget the messages and gaps that a program has read from its closed subscription."""
        vacancy.lost -= told
        for message_id in handled:
            vacancy.passed.pop(message_id, None)
        if (places := self._places.get(vacancy.name)) is not None:
            self._save(places)

    # Messages

    @property
    def is_empty(self) -> bool:
        """Whether messages need not be reported."""
        return not (self._returning or self._exited)

    def _changing(self, topic: str) -> Iterator[Vacancy]:
        """Yield the vacancies that match a topic, and store their counts afterwards."""
        for places in (self._places.get(topic), *self._patterns.match(topic)):
            if places is not None and places.vacant:
                yield from places.vacant
                self._save(places)

    def add(self, passed: PassedMessage) -> None:
        """Note a message that other subscriptions get now."""
        ids_max = self._context.limits.delivery_queue_bytes_max // _ID_BYTES
        for vacancy in self._changing(passed.message.topic):
            if len(vacancy.passed) >= ids_max:
                vacancy.lost += 1
            else:
                vacancy.passed[passed.message.id] = self._keep(passed) if vacancy.is_from_last_run else None

    def _keep(self, passed: PassedMessage) -> PassedMessage | None:
        if passed.message.id not in self._kept and self._kept_bytes < self._context.limits.delivery_queue_bytes_max:
            self._kept[passed.message.id] = passed
            self._kept_bytes += passed.size_bytes + _OVERHEAD_BYTES
        return self._kept.get(passed.message.id)

    def keeps(self, message_id: bytes) -> bool:
        """Whether a program that returns may yet get this message."""
        return message_id in self._kept

    def add_gap(self, topic: str, count: int) -> None:
        """Note a gap that other subscriptions get now."""
        for vacancy in self._changing(topic):
            vacancy.lost += count

    def take_back(self, message: RpcMessage) -> None:
        """Forget a message that its sender will bring again."""
        for vacancy in self._changing(message.topic):
            vacancy.passed.pop(message.id, None)

    def take_back_kept(self, message_id: bytes) -> None:
        """Do `take_back` if the message is in memory."""
        if (kept := self._kept.get(message_id)) is not None:
            self.take_back(kept.message)

    # Time

    def next_deadline(self) -> float | None:
        """Return when the next vacancy ends."""
        return min((line[0].until_s for line in (self._returning, self._exited) if line), default=None)

    def on_deadline(self, now: float) -> None:
        """End the vacancies that are due. A program that is late still gets a gap."""
        for line in (self._returning, self._exited):
            while line and line[0].until_s <= now:
                vacancy = line.popleft()
                places = self._places.get(vacancy.name)
                if places is None or vacancy not in places.vacant:
                    continue
                places.vacant.remove(vacancy)
                self._save(places)
                if vacancy.is_from_last_run and vacancy.count:
                    vacancy.lost, vacancy.passed = vacancy.count, {}
                    self._overdue.setdefault(vacancy.name, []).append(vacancy)
        if not self._returning:
            self._kept.clear()
