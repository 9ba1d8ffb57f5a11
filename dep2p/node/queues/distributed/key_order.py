"""Keeps the order of this node's publishes of each key while their way to a distributed queue changes.

Publishes that take one route stay in order on it, so they may be under way together. But a node refuses them when it
is only the queue's controller, or when their partition moves, and the callers learn of that in any order. So a refused
publish goes again only when the earlier ones of its keys have ended. A new one waits for it, and for all that are under
way on another route.
"""

from collections import OrderedDict
from collections.abc import Hashable, Iterable
from typing import Final, Self

import trio

from dep2p.base.concurrency.wait_queue import Sleeper
from dep2p.errors import QueueFullError

_WAIT_MIN_S: Final = 2.0
"""A caller that will not wait for room still waits this long for earlier calls, as it would for a commit."""


class _KeyLine:
    def __init__(self) -> None:
        self.sent: OrderedDict[OrderedPublish, None] = OrderedDict()
        self.unsent: OrderedDict[OrderedPublish, None] = OrderedDict()
        """The calls before their first attempt. They are all later than those in `sent`."""
        self.route: object = None
        """The route of the first attempts of `sent`, or None if one of them was refused."""

    def lets_go(self, publish: "OrderedPublish", route: object) -> bool:
        if publish in self.sent:
            return next(iter(self.sent)) is publish
        return next(iter(self.unsent)) is publish and (not self.sent or self.route == route)

    def wake_first(self) -> None:
        for calls in (self.sent, self.unsent):
            if calls:
                next(iter(calls)).sleeper.wake()


KeyLines = dict[Hashable, _KeyLine]


class OrderedPublish:
    """One call's places in the lines of its keys, for the length of a ``with`` block."""

    def __init__(self, lines: KeyLines, keys: Iterable[Hashable]) -> None:
        self.sleeper: Sleeper = Sleeper()
        self._all_lines = lines
        self._lines = {key: lines.get(key) or _KeyLine() for key in keys}

    def __enter__(self) -> Self:
        self._all_lines.update(self._lines)
        for line in self._lines.values():
            line.unsent[self] = None
        return self

    def __exit__(self, *_error: object) -> None:
        for key, line in self._lines.items():
            line.sent.pop(self, None)
            line.unsent.pop(self, None)
            if line.sent or line.unsent:
                line.wake_first()
            else:
                del self._all_lines[key]

    def may_go(self, route: object) -> bool:
        """Whether an attempt by ``route``, which is any value but None, can pass no earlier call."""
        return all(line.lets_go(self, route) for line in self._lines.values())

    async def wait_for_turn(self, route: object, deadline_s: float) -> None:
        """Wait until `may_go`. Raises QueueFullError at the deadline. It is a checkpoint only if it waits."""
        if self.may_go(route):
            return
        with trio.move_on_at(max(deadline_s, trio.current_time() + _WAIT_MIN_S)):
            while not self.may_go(route):
                await self.sleeper.wait()
            return
        raise QueueFullError("earlier messages with the same key still wait for their queue: publish again later")

    def sent(self, route: object) -> None:
        """Let the next call go. The attempt must reach its route in this step of the scheduler."""
        for line in self._lines.values():
            if self in line.unsent:
                if not line.sent:
                    line.route = route
                line.sent[self] = line.unsent.pop(self)
                line.wake_first()

    def refused(self) -> None:
        """Hold later calls back until this one has ended."""
        for line in self._lines.values():
            line.route = None
