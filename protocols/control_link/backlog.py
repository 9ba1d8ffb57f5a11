"""The calls that wait for a place on a crowded link, and which of them goes next.

A daemon takes a limited number of calls from a link, and some wait there for minutes, such as publishes to a full
queue. A part of the places is therefore a reserve, of which no destination and no kind of call gets more than a share.
The last share is for acknowledgements, since they are often what the other calls wait for.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

_GROUP_SHARE: Final = 1 / 16
_KIND_SHARE: Final = 1 / 4
_ORDINARY_SHARE: Final = 3 / 4


class CallGroup(NamedTuple):
    """Calls that wait for the same thing. They are sent in the order in which they were made."""

    kind: str = ""
    destination: str = ""
    is_acknowledgement: bool = False


class CallBacklog[T]:
    """The queued calls of one link, and the open ones that hold a part of its reserve."""

    def __init__(self) -> None:
        self.queued: dict[T, CallGroup] = {}
        self.reserved: dict[T, tuple[CallGroup, int]] = {}
        self.reserve: int = 0
        """The size of the reserve, in the unit of the calls' costs."""
        self._kinds: OrderedDict[str, OrderedDict[CallGroup, OrderedDict[T, None]]] = OrderedDict()
        self._used: dict[CallGroup | str | None, int] = {}
        """The use of the reserve by group, by kind, and under None by all calls."""

    def add(self, call: T, group: CallGroup) -> None:
        """Queue a call behind the others of its group."""
        self.queued[call] = group
        self._kinds.setdefault(group.kind, OrderedDict()).setdefault(group, OrderedDict())[call] = None

    def remove(self, call: T) -> None:
        """Take a call out of the queue, and put its group last in turn."""
        group = self.queued.pop(call)
        groups = self._kinds.pop(group.kind)
        calls = groups.pop(group)
        del calls[call]
        if calls:
            groups[group] = calls
        if groups:
            self._kinds[group.kind] = groups

    def first(self) -> T:
        """Return the call whose turn it is. The queue must not be empty."""
        groups = next(iter(self._kinds.values()))
        return next(iter(next(iter(groups.values()))))

    def first_with_share(self, fits: Callable[[T], bool]) -> T | None:
        """Return the first call that may use the reserve, and ``fits``."""
        return next(filter(fits, self._with_share()), None)

    def _with_share(self) -> Iterator[T]:
        for kind, groups in self._kinds.items():
            has_room = next(iter(groups)).is_acknowledgement or self._is_below(None, _ORDINARY_SHARE)
            if has_room and self._is_below(kind, _KIND_SHARE):
                yield from (next(iter(calls)) for group, calls in groups.items() if self._is_below(group, _GROUP_SHARE))

    def _is_below(self, user: CallGroup | str | None, share: float) -> bool:
        return self._used.get(user, 0) < share * self.reserve

    def charge(self, call: T, cost: int) -> None:
        """Give a part of the reserve to a queued call."""
        self.reserved[call] = self.queued[call], cost
        self._count(self.queued[call], cost)

    def release(self, call: T) -> None:
        """Free the part of the reserve that a call holds, if any."""
        if call in self.reserved:
            group, cost = self.reserved.pop(call)
            self._count(group, -cost)

    def _count(self, group: CallGroup, cost: int) -> None:
        for user in (group, group.kind, None):
            if used := self._used.pop(user, 0) + cost:
                self._used[user] = used
