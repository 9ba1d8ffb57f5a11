"""A subscription's messages with decoded bodies, and the report of an invalid one that the program passes over."""

import copy
import dataclasses
import logging
from collections.abc import AsyncIterator, Callable
from operator import attrgetter
from typing import Any, Final, Self

from dep2p.base.encoding.bodies import BodyDecoder
from dep2p.errors import InvalidBodyError
from dep2p.errors.outside_text import one_line
from dep2p.topic_types import UNREAD_MARK, InvalidMessage, Lagged, TopicMessage

_logger = logging.getLogger("dep2p.messaging")
_FIELDS: Final = attrgetter(*(each.name for each in dataclasses.fields(TopicMessage)))


class IgnoredMessages:
    """Notices each `InvalidMessage` whose fields the program has not read. It belongs to the subscription, since a
    program may call ``decoded`` anew for each message."""

    def __init__(self) -> None:
        self.watched: tuple[TopicMessage, InvalidBodyError] | None = None
        self._count = 0

    def watch(self, message: TopicMessage, error: InvalidBodyError) -> InvalidMessage:
        """Return the item to yield for an invalid message."""
        vars(error)[UNREAD_MARK] = True
        self.watched = message, error
        return InvalidMessage(1, message, error)

    def report(self, skip: Callable[[TopicMessage], None]) -> None:
        """End the watch. If the message is still unread, log it and pass it to ``skip``."""
        assert self.watched is not None
        (message, error), self.watched = self.watched, None
        if not vars(error).pop(UNREAD_MARK, False):
            return
        skip(message)
        self._count += 1
        if self._count.bit_count() == 1:  # ever more rarely, since any publisher can cause it
            _logger.warning(
                "the loop has ignored an InvalidMessage of %r (%d so far): %s. Fix the sender or the type, or handle "
                "the item's `error`",
                message.topic,
                self._count,
                one_line(str(error)),
            )


class DecodedMessages[BodyT = bytes]:
    """The items of a subscription with decoded bodies, and an `InvalidMessage` in place of each that does not fit."""

    def __init__(
        self,
        items: AsyncIterator[TopicMessage | Lagged],
        decoder: BodyDecoder,
        ignored: IgnoredMessages,
        skip: Callable[[TopicMessage], None],
    ) -> None:
        self._items = items
        self._decoder = decoder
        self._ignored = ignored
        self._skip = skip

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> TopicMessage[BodyT] | Lagged:
        if self._ignored.watched is not None:
            self._ignored.report(self._skip)
        item = await anext(self._items)
        if isinstance(item, Lagged):
            return item
        try:
            body = self._decoder.message(item)
        except InvalidBodyError as error:
            return self._ignored.watch(item, error)
        # Other subscriptions share the message. The usual kind is copied ten times as fast by its constructor.
        decoded: TopicMessage[Any] = TopicMessage(*_FIELDS(item)) if type(item) is TopicMessage else copy.copy(item)
        decoded.body = body
        return decoded
