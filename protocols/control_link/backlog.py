"""The calls that wait for a place on a crowded link, and which of them goes next.

A daemon takes a limited number of calls from a link, and some wait there for minutes, such as publishes to a full
queue. A part of the places is therefore a reserve, of which no destination and no kind of call gets more than a share.
The last share is for acknowledgements, since they are often what the other calls wait for.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

_LANE_SHARE: Final = 1 / 16
_KIND_SHARE: Final = 1 / 4
_ORDINARY_SHARE: Final = 3 / 4


class CallLane(NamedTuple):
    """Calls that wait for the same thing. They are sent in the order in which they were made."""

    kind: str = ""
    destination: str = ""
    is_acknowledgement: bool = False


class CallBacklog[T]:
    """The queued calls of one link, and the open ones that hold a part of its reserve."""

    def __init__(self) -> None:
        self.queued: dict[T, CallLane] = {}
        self.reserved: dict[T, tuple[CallLane, int]] = {}
        self.reserve: int = 0
        """The size of the reserve, in the unit of the calls' costs."""
        self._kinds: OrderedDict[str, OrderedDict[CallLane, OrderedDict[T, None]]] = OrderedDict()
        self._used: dict[CallLane | str | None, int] = {}
        """The use of the reserve by lane, by kind, and under None by all calls."""

    def add(self, call: T, lane: CallLane) -> None:
        """Queue a call behind the others of its lane."""
        self.queued[call] = lane
        self._kinds.setdefault(lane.kind, OrderedDict()).setdefault(lane, OrderedDict())[call] = None

    def remove(self, call: T) -> None:
        """Take a call out of the queue, and put its lane last in turn."""
        lane = self.queued.pop(call)
        lanes = self._kinds.pop(lane.kind)
        calls = lanes.pop(lane)
        del calls[call]
        if calls:
            lanes[lane] = calls
        if lanes:
            self._kinds[lane.kind] = lanes

    def first(self) -> T:
        """Return the call whose turn it is. The queue must not be empty."""
        lanes = next(iter(self._kinds.values()))
        return next(iter(next(iter(lanes.values()))))

    def first_with_share(self, fits: Callable[[T], bool]) -> T | None:
        """Return the first call that may use the reserve, and ``fits``."""
        return next(filter(fits, self._with_share()), None)

    def _with_share(self) -> Iterator[T]:
        for kind, lanes in self._kinds.items():
            has_room = next(iter(lanes)).is_acknowledgement or self._is_below(None, _ORDINARY_SHARE)
            if has_room and self._is_below(kind, _KIND_SHARE):
                yield from (next(iter(calls)) for lane, calls in lanes.items() if self._is_below(lane, _LANE_SHARE))

    def _is_below(self, user: CallLane | str | None, share: float) -> bool:
        return self._used.get(user, 0) < share * self.reserve

    def charge(self, call: T, cost: int) -> None:
        """Give a part of the reserve to a queued call."""
        self.reserved[call] = self.queued[call], cost
        self._count(self.queued[call], cost)

    def release(self, call: T) -> None:
        """Free the part of the reserve that a call holds, if any."""
        if call in self.reserved:
            lane, cost = self.reserved.pop(call)
            self._count(lane, -cost)

    def _count(self, lane: CallLane, cost: int) -> None:
        for user in (lane, lane.kind, None):
            if used := self._used.pop(user, 0) + cost:
                self._used[user] = used
