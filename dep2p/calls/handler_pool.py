"""Runs a topic's handler for several messages at once, and confirms only those that it has finished.

A stored position is a prefix: it cannot pass the oldest unfinished message. Whatever was finished behind that one is
repeated after a restart. So the pool always starts the oldest message that may run, and limits how far it gets ahead.
"""

import heapq
import math
from collections import OrderedDict, deque
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

import anyio
import anyio.abc

from dep2p.base.flag import Flag
from dep2p.calls.topics import BaseSubscription, MessageHold, MessageLeft, TopicFailure
from dep2p.topic_types import OrderBy, TopicMessage

_WINDOW_PER_SLOT: Final = 16
"""For each unit of concurrency, so many messages are taken from the oldest unconfirmed one on."""
_CATCH_UP_S: Final = 3.0
"""How long a durable handler that is leaving still starts messages which later ones have overtaken, to save its
successor from repeating those later ones. It is shorter than the timeouts of a hand-over and a drain."""


class _Job(NamedTuple):
    number: int
    key: object
    message: TopicMessage
    hold: MessageHold


class HandlerPool:
    """The running and waiting messages of one handler."""

    def __init__(
        self,
        messages: BaseSubscription,
        handle: Callable[[TopicMessage], Awaitable[TopicFailure | None]],
        concurrency: int,
        order_by: OrderBy | None,
        on_exit: Callable[[BaseException], None] | None,
    ) -> None:
        """``on_exit`` takes a handler's SystemExit or KeyboardInterrupt, and limits the time of the other running
        handlers. Without it, they are cancelled."""
        self._messages = messages
        self._handle = handle
        self._concurrency = concurrency
        self._order_by = order_by
        self._on_exit = on_exit
        self._group: anyio.abc.TaskGroup = anyio.create_task_group()
        self._reading = anyio.CancelScope()
        self._changed = Flag(anyio.Event)
        self._taken = 0
        self._running = 0
        self._highest_started = 0
        self._ready: list[_Job] = []
        """A heap of the jobs that wait only for a free slot."""
        self._behind: dict[object, deque[_Job]] = {}
        """For the key of each ready or running job: the later jobs with that key."""
        self._unconfirmed: OrderedDict[int, None] = OrderedDict()
        self._last_start_s = math.inf
        self._error: BaseException | None = None

    async def run(self, next_message: Callable[[], Awaitable[TopicMessage | None]]) -> None:
        """Handle messages until ``next_message`` returns None or raises, and then wait for the running handlers."""
        async with self._group:
            try:
                with self._reading:
                    while (message := await next_message()) is not None:
                        self._add(message)
                        await self._wait_for_room()
            except Exception as error:
                self._error = self._error or error
            except (KeyboardInterrupt, SystemExit) as error:
                self._exit(error)
        if self._error is not None:
            raise self._error

    def _add(self, message: TopicMessage) -> None:
        self._taken += 1
        key: object = self._taken if self._order_by is None else getattr(message, self._order_by)
        job = _Job(self._taken, key, message, self._messages._hold())  # pyright: ignore[reportPrivateUsage]
        self._unconfirmed[job.number] = None
        if key in self._behind:
            self._behind[key].append(job)
        else:
            self._behind[key] = deque()
            heapq.heappush(self._ready, job)
            self._start_ready()

    async def _wait_for_room(self) -> None:
        """A subscription that is leaving is read to its end, which may be an error."""
        while self._is_full() and not self._is_leaving():
            self._changed.clear()
            await self._changed.wait()

    def _is_full(self) -> bool:
        oldest = next(iter(self._unconfirmed), self._taken + 1)
        is_far_ahead = self._taken + 1 - oldest >= _WINDOW_PER_SLOT * self._concurrency
        return is_far_ahead or self._running == self._concurrency

    def _is_leaving(self) -> bool:
        if self._last_start_s == math.inf and self._messages._is_leaving():  # pyright: ignore[reportPrivateUsage]
            self._last_start_s = anyio.current_time() + _CATCH_UP_S
        return self._last_start_s < math.inf

    def _may_start(self, job: _Job) -> bool:
        if not self._is_leaving():
            return True
        return job.number < self._highest_started and anyio.current_time() < self._last_start_s

    def _start_ready(self) -> None:
        while self._ready and self._running < self._concurrency and self._may_start(self._ready[0]):
            job = heapq.heappop(self._ready)
            self._running += 1
            self._highest_started = max(self._highest_started, job.number)
            self._group.start_soon(self._work, job)

    async def _work(self, job: _Job) -> None:
        try:
            job.hold.finish(await self._handle(job.message))
            self._free_slot(job)
            await job.hold.report()
        except MessageLeft:
            self._free_slot(job)
        except (KeyboardInterrupt, SystemExit) as error:  # asyncio would stop its loop at once
            self._exit(error)
        else:
            del self._unconfirmed[job.number]
            self._changed.set()

    def _free_slot(self, job: _Job) -> None:
        self._running -= 1
        if later := self._behind[job.key]:
            heapq.heappush(self._ready, later.popleft())
        else:
            del self._behind[job.key]
        self._start_ready()
        self._changed.set()

    def _exit(self, error: BaseException) -> None:
        self._last_start_s = -math.inf
        self._reading.cancel()
        if self._on_exit is not None:
            self._on_exit(error)
        else:
            self._error = error
            self._group.cancel_scope.cancel()
