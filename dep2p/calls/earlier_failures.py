"""Keeps a durable handler's order through an outage, beside a daemon of 0.15.0.

Such a daemon has no lines: it sends later messages ahead of those that it has set aside.
"""

import math
from typing import Final

lazy import anyio

from dep2p.base.encoding.typed_handlers import Handler
from dep2p.base.seams import time
from dep2p.gossipsub.headers import OwnHeader
from dep2p.topic_types import TopicMessage

_KEPT_ITEMS_MAX: Final = 1_000
"""As many as that daemon sets aside."""
_KEPT_BYTES_MAX: Final = 64 << 20
_OUTAGE_PATIENCE_S: Final = 10.0


def is_marked_as_retry(message: TopicMessage) -> bool:
    """Whether a daemon of 0.15.0 had set this message aside."""
    return OwnHeader.SET_ASIDE in message.headers.own_keys


class EarlierFailures:
    """Calls a handler, and before each message tries those again that were set aside since the last success."""

    def __init__(self, handler: Handler) -> None:
        self._handler = handler
        self._kept: dict[bytes, TopicMessage] = {}
        self._handled: dict[bytes, None] = {}
        """The ids of the kept messages that have succeeded. The daemon sends them again, to get a confirmation."""
        self._failing_since_s = math.inf
        self._has_worked = False
        self._turn = anyio.Lock()

    async def __call__(self, message: TopicMessage) -> None:
        if self._kept:
            await self._try_kept(before=message.id)
        if message.id in self._handled:
            del self._handled[message.id]
            return
        await self._handler(message)
        self._failing_since_s, self._has_worked = math.inf, True
        self._kept.pop(message.id, None)
        # The outage may have ended just before this call, and the newest message must be the last.
        if self._kept and await self._try_kept(before=None) and not is_marked_as_retry(message):
            await self._handler(message)

    async def _try_kept(self, before: bytes | None) -> bool:
        """Try the kept messages in their order, and return whether one has succeeded.

        It stops at the id ``before`` and at a failure. Without an id, the failing ones are left to the daemon instead.
        """
        has_succeeded = False
        async with self._turn:
            while self._kept and (earlier := next(iter(self._kept.values()))).id != before:
                try:
                    await self._handler(earlier)
                except Exception:
                    if before is not None:
                        break
                else:
                    self._handled[earlier.id], has_succeeded = None, True
                    if len(self._handled) > 2 * _KEPT_ITEMS_MAX:
                        del self._handled[next(iter(self._handled))]
                self._kept.pop(earlier.id, None)
        return has_succeeded

    def patience_s(self) -> float:
        """Note a failure, and return how long to retry at least. An outage must not fill the daemon's list at once."""
        self._failing_since_s = min(self._failing_since_s, now_s := time.monotonic())
        return min(_OUTAGE_PATIENCE_S, now_s - self._failing_since_s)

    def keep(self, message: TopicMessage) -> None:
        """Remember a message that is set aside, unless others have passed it already."""
        is_passed = is_marked_as_retry(message) and self._has_worked and not self._kept
        size_bytes = sum(len(each.body) for each in self._kept.values())
        if not is_passed and len(self._kept) < _KEPT_ITEMS_MAX and size_bytes < _KEPT_BYTES_MAX:
            self._kept.setdefault(message.id, message)

    def forget(self, message: TopicMessage) -> None:
        """Note that a message is given up, or that only a new program can handle it."""
        self._kept.pop(message.id, None)
