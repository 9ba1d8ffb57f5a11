"""Retries a durable name's handler in its program, and tells the node why a message is to be set aside."""

import logging
import math
from typing import Final

lazy import anyio

from dep2p.base.encoding.typed_handlers import Handler
from dep2p.base.lateness import LateMessageError
from dep2p.base.seams import time
from dep2p.calls.topics import BaseSubscription, MessageLeft
from dep2p.errors import HandlerError, InvalidBodyError, is_deliberate
from dep2p.topic_types import SETBACK_ATTEMPTS_MAX, LineStart, LoneRetry, OrderBy, Setback, SetbackKind, TopicMessage

_FIRST_PAUSE_S: Final = 0.1
_PATIENCE_S: Final = 60.0
_WAITING_SHARE: Final = 1 / 60
"""Retries hold up later messages for at most this share of the time since the last message was set aside."""
_LOOK_S: Final = 1.0


class NotHandled(Exception):
    """Has the node set a message aside. Without a cause, the handler was not called."""

    def __init__(self, setback: Setback, cause: Exception | None) -> None:
        self.setback: Setback = setback
        self.cause: Exception | None = cause


class RetriedHandler:
    """Calls a durable name's handler again after a failure, while later messages wait.

    With ``retry_delay_s`` it does so until the handler returns. Otherwise the node sets the message aside: after a
    minute, or sooner if another was lately set aside, so that bad messages take only a small part of the handler's
    time. The later messages of its line are then handed back uncalled, until the node sends a `LineStart`.
    """

    def __init__(
        self,
        handler: Handler,
        topic: str,
        order_by: OrderBy | None,
        retry_delay_s: float | None,
        messages: BaseSubscription,
    ) -> None:
        self._handler = handler
        self._topic = topic
        self._order_by: OrderBy | None = order_by
        self._retry_delay_s = retry_delay_s
        self._messages = messages
        self._sleep = anyio.sleep
        self._gave_up_s = -math.inf
        self._stopped: set[object] = set()
        """The keys of the lines whose messages are handed back."""
        self._unpassed: dict[bytes, str] = {}
        """By id, the topics of the messages that are retried, until a concurrent one of that topic succeeds."""

    async def __call__(self, message: TopicMessage) -> None:
        """Raises `NotHandled`, `MessageLeft`, `LateMessageError`, and a HandlerError that gives the message up."""
        key = self._order_by and getattr(message, self._order_by)
        if type(message) is LineStart:
            self._stopped.discard(key)
        elif key in self._stopped and type(message) is not LoneRetry:
            raise self._not_handled("waits", 0, None)
        try:
            await self._handler(message)
        except Exception as error:
            try:
                await self._retry(message, key, error)
            finally:
                self._unpassed.pop(message.id, None)
        if self._unpassed and self._order_by is None and type(message) is not LoneRetry:
            self._unpassed = {each: topic for each, topic in self._unpassed.items() if topic != message.topic}

    def _not_handled(self, kind: SetbackKind, attempts: int, cause: Exception | None) -> NotHandled:
        return NotHandled(Setback(kind, self._order_by or "", min(attempts, SETBACK_ATTEMPTS_MAX)), cause)

    async def _retry(self, message: TopicMessage, key: object, error: Exception) -> None:
        """Go on after the first failure of a message."""
        is_new, began_s = type(message) is not LineStart, time.monotonic()
        until_s = began_s + (min(_PATIENCE_S, (began_s - self._gave_up_s) * _WAITING_SHARE) if is_new else 0.0)
        self._unpassed[message.id], was_passed, attempts = message.topic, False, 1
        while True:
            if isinstance(error, LateMessageError):
                raise error
            is_invalid = isinstance(error, InvalidBodyError) and not error._is_received  # pyright: ignore[reportPrivateUsage]
            if is_deliberate(error) or is_invalid:
                raise error if is_deliberate(error) else self._not_handled("invalid", attempts, error)
            if type(message) is LoneRetry:
                raise self._not_handled("bad", attempts, error)
            now_s, delay_s = time.monotonic(), None if isinstance(error, HandlerError) else self._retry_delay_s
            if delay_s is None and now_s >= until_s:
                self._gave_up_s = now_s if is_new else self._gave_up_s
                if not was_passed:
                    self._stopped.add(key)
                raise self._not_handled("bad" if was_passed else "failed", attempts, error)
            if attempts.bit_count() == 1:  # at growing intervals
                logging.getLogger("dep2p.pubsub").error(
                    "the topic handler %r failed in attempt %d, and is retried", self._topic, attempts, exc_info=error
                )
            await self._pause(delay_s or min(_FIRST_PAUSE_S * attempts**2, until_s - now_s + 0.001))
            was_passed, attempts = message.id not in self._unpassed, attempts + 1
            try:
                await self._handler(message)
            except Exception as again:
                error = again
            else:
                return

    async def _pause(self, pause_s: float) -> None:
        """Raises `MessageLeft` when the subscription ends: a late retry would undo the work of its successor."""
        while pause_s > 0:
            await self._sleep(min(pause_s, _LOOK_S))
            pause_s -= _LOOK_S
            if await self._messages._asks_to_leave():  # pyright: ignore[reportPrivateUsage]
                raise MessageLeft
