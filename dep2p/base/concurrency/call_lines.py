"""Keeps calls in the order of their starts while they wait.

Tasks that one event wakes run in any order, and a new call may run before them all. So a call takes its place in a line
when it starts, and only the first one waits for room.

When that one leaves, it performs the calls behind it in the same step. A lock would hand over to one task for each step
of the scheduler. Tasks that call in a loop would then rejoin the line as fast as it empties, and no two messages would
ever share a write again.
"""

from collections import OrderedDict
from collections.abc import Awaitable, Callable, Hashable
from typing import Protocol, Self


class _Event(Protocol):
    def set(self) -> None: ...
    async def wait(self) -> None: ...


class CallLines[T]:
    """A line of calls for each key. ``make_event`` is the `Event` of trio or anyio."""

    def __init__(self, make_event: Callable[[], _Event]) -> None:
        self.make_event = make_event
        self.lines: dict[Hashable, OrderedDict[PlaceInLine[T], None]] = {}
        """No line is empty. A call that need not wait may do without a place while its key has none."""

    def join(self, key: Hashable = None) -> "PlaceInLine[T]":
        """Take the last place in a line, and hold it in a ``with`` block."""
        place = PlaceInLine(self, key)
        if (line := self.lines.get(key)) is None:
            line = self.lines[key] = OrderedDict()
        line[place] = None
        return place


class PlaceInLine[T]:
    """The place of one call. Other waits of the call may come between `CallLines.join` and `perform`."""

    __slots__ = ("_error", "_key", "_owner", "_waiting", "result")

    def __init__(self, owner: CallLines[T], key: Hashable) -> None:
        self._owner = owner
        self._key = key
        self._waiting: tuple[Callable[[], T | None], _Event] | None = None
        self._error: Exception | None = None
        self.result: T | None = None
        """What the successful attempt returned. It can be set although `perform` was cancelled."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        lines = self._owner.lines
        if (line := lines.get(self._key)) is None or self not in line:  # an earlier call has performed this one
            return
        del line[self]
        while line and next(iter(line))._perform_for_owner():
            line.popitem(last=False)
        if not line:
            del lines[self._key]

    async def perform(self, attempt: Callable[[], T | None], wait_for_room: Callable[[], Awaitable[object]]) -> T:
        """Call ``attempt`` after all earlier calls, until it returns other than None. Raises what it raises.

        It may run in another call's task. This is a checkpoint only if it waits.
        """
        if next(iter(self._owner.lines[self._key])) is not self:
            self._waiting = attempt, (is_first := self._owner.make_event())
            await is_first.wait()
            if self._error is not None:
                raise self._error
        if self.result is None:  # also after another task's attempt, since room may have come before this one woke
            self.result = attempt()
        while self.result is None:
            await wait_for_room()
            self.result = attempt()
        return self.result

    def _perform_for_owner(self) -> bool:
        """Make the first attempt of a call that waits for its turn, and wake it. Returns whether the call is done."""
        if self._waiting is None:
            return False
        (attempt, is_first), self._waiting = self._waiting, None
        is_first.set()
        try:
            self.result = attempt()
        except Exception as error:
            self._error = error
        return self.result is not None or self._error is not None
