"""A channel's limit on attempts, as a FIFO consumer knows it. It retries by itself, so the broker cannot apply that.

The consumer asks when a handler fails. That costs a healthy one nothing, and works with brokers of every release.
"""

import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

from dep2p.calls.queues.async_library import AsyncLibrary, TaskGroup
from dep2p.errors import Dep2pError
from dep2p.protocols.queues.admin import QueueInfo

_FRESH_S: Final = 1.0
"""How long an answer is used."""
_WAIT_S: Final = 2.0
"""How long failed handlers wait for an answer. A later one applies to later failures."""
_SLOW_FRESH_S: Final = 30.0
"""The pause after such a late answer, so that an absent shard does not keep the handlers waiting."""


class AttemptLimit:
    """Asks one question at a time, for all handlers. ``known``: the limit at the consumer's start."""

    def __init__(
        self, library: AsyncLibrary, describe: Callable[[], Awaitable[QueueInfo]], channel: str, known: int
    ) -> None:
        self._library = library
        self._describe = describe
        self._channel = channel
        self._known = known
        self._stale_at = -math.inf
        self._wait_until = -math.inf
        self._answered = library.event()

    async def current(self, group: TaskGroup) -> int:
        """Return the limit, or the last known one if the broker does not answer; 0: no limit."""
        now = self._library.now()
        if now >= self._stale_at:
            self._stale_at, self._wait_until = math.inf, now + _WAIT_S
            self._answered = self._library.event()
            group.start_soon(self._ask)
        if now < self._wait_until:
            with self._library.cancel_scope(deadline=self._wait_until):
                await self._answered.wait()
        return self._known

    async def _ask(self) -> None:
        with suppress(Dep2pError):  # the consumer's own connection reports a broker that is away
            self._known = (await self._describe()).max_attempts_of(self._channel)
        now = self._library.now()
        self._stale_at = now + (_FRESH_S if now < self._wait_until else _SLOW_FRESH_S)
        self._wait_until = -math.inf
        self._answered.set()
