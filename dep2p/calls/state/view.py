"""A program's view of the retained values below a prefix, which one subscription keeps up to date."""

import logging
import math
from collections.abc import AsyncGenerator, AsyncIterator, ItemsView, Iterator, KeysView, Mapping, ValuesView
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any, Final, Self

import anyio

from dep2p.base.concurrency.exception_groups import unwrap_single
from dep2p.base.encoding.bodies import BodyDecoder
from dep2p.base.flag import Flag
from dep2p.base.own_loop import OwnLoop
from dep2p.base.seams import time
from dep2p.calls.state.access import ValueAccess
from dep2p.errors import InvalidBodyError, NotInRealmError, PeerNotFoundError
from dep2p.errors.outside_text import one_line
from dep2p.gossipsub.headers import OwnHeader
from dep2p.topic_types import CaughtUp, HistoryGap, Lagged, TopicMessage, sealed_values_error
from dep2p.types import PeerId

PATIENCE_S: Final = 10.0
"""How long a call waits without progress for another keeper, before it makes do with this node's copy."""
_EXPIRY_PAUSE_S: Final = (0.05, 1.0)
"""The least and the most between two looks at the clock. A timer would stand still while the machine sleeps."""
_LOGGED_MAX: Final = 10

_logger = logging.getLogger("dep2p.pubsub")


@dataclass(frozen=True, slots=True)
class ValueChange[T]:
    """A key that was set or deleted."""

    key: str
    value: T | None
    """None for a deleted key."""
    is_deleted: bool
    """Also true for a value that has expired, or was replaced by one of the wrong type."""
    peer: PeerId | None
    """The member that has made the change; None for an expiry."""


class FollowedValues[T]:
    """The state behind a `ValueView`. Keys are the topics without ``prefix``."""

    def __init__(self, prefix: str, decoder: BodyDecoder) -> None:
        self.values: dict[str, T] = {}
        self.messages: dict[str, TopicMessage] = {}
        self.invalid: dict[str, InvalidBodyError] = {}
        """`messages` has the keys of both `values` and `invalid`."""
        self.is_current: bool = False
        self.is_over: bool = False
        self.changed: Flag = Flag(anyio.Event)
        self.unread: dict[str, tuple[ValueChange[T], bool]] | None = None
        """The last change of each key, and whether the reader knows the key. None while nobody is to read them."""
        self._prefix, self._decoder = prefix, decoder
        self._ends_s: dict[str, float] = {}
        self._next_end_s = math.inf
        self._has_ends = Flag(anyio.Event)
        self._heard_s = anyio.current_time()
        self._is_awaited = True
        """Whether the node has no stored copy, and has yet to fail. On a thin link a single page can take long."""
        self._lacks_key = False
        self._logged = 0

    async def read(self, items: AsyncIterator[TopicMessage | Lagged]) -> None:
        """Apply the items of the subscription. Raises NotInRealmError at its end, since the view would go stale."""
        async for item in items:
            if isinstance(item, TopicMessage):
                self._take(item)
            else:
                self._note(item)
            self.changed.set()
        raise NotInRealmError(f"this node has left the realm, so {self._prefix + '>'!r} is no longer followed")

    def _note(self, notice: Lagged) -> None:
        self._is_awaited &= bool(notice.count)
        if isinstance(notice, CaughtUp):
            self.is_current = notice.is_confirmed
        elif isinstance(notice, HistoryGap):
            self._lacks_key |= notice.is_sealed
            self._warn("a value below %r is missing: %s", self._prefix, one_line(notice.reason))
        elif not notice.count:  # the daemon has gone or returned, and a `CaughtUp` follows
            self.is_current = False

    def _take(self, message: TopicMessage) -> None:
        key = message.topic.removeprefix(self._prefix)
        if self.unread is None:
            self._heard_s = anyio.current_time()
        if (known := self.messages.get(key)) is not None and known.id == message.id:
            return  # a daemon that has restarted sends all values again
        if not message.body:
            self._remove(key, message.sender)
            return
        try:
            value = self._decoder.message(message)
        except InvalidBodyError as error:
            self._remove(key, message.sender)
            self.invalid[key] = error.with_traceback(None)
            self._warn("the value of %r is left out: %s", message.topic, one_line(str(error)))
        else:
            self._record(key, value, message.sender, is_deleted=False)
            self.values[key] = value
            self.invalid.pop(key, None)
        self.messages[key] = message
        self._ends_s.pop(key, None)
        if type(life_ms := message.headers.own.get(OwnHeader.EXPIRY_MS)) is int:  # an expiry sends nothing
            end_s = self._ends_s[key] = message.received_at_s + life_ms / 1_000
            self._next_end_s = min(self._next_end_s, end_s)
            self._has_ends.set()

    def _remove(self, key: str, peer: PeerId | None) -> None:
        if key in self.values:
            self._record(key, None, peer, is_deleted=True)
        for table in (self.values, self.messages, self.invalid, self._ends_s):
            table.pop(key, None)

    def _record(self, key: str, value: T | None, peer: PeerId | None, *, is_deleted: bool) -> None:
        """A key that comes and goes unread leaves nothing, so the changes cannot outgrow the values."""
        if self.unread is not None:
            is_known = self.unread.pop(key, (None, key in self.values))[1]
            if is_known or not is_deleted:
                self.unread[key] = ValueChange(key, value, is_deleted, peer), is_known

    def _warn(self, text: str, *arguments: object) -> None:
        self._logged += 1
        _logger.log(logging.WARNING if self._logged <= _LOGGED_MAX else logging.DEBUG, text, *arguments)

    async def expire(self) -> None:
        """Remove values when their time is up, until cancelled."""
        while True:
            await self._has_ends.wait()
            await anyio.sleep(min(max(self._next_end_s - time.time(), _EXPIRY_PAUSE_S[0]), _EXPIRY_PAUSE_S[1]))
            if (now_s := time.time()) >= self._next_end_s:
                for key in [key for key, end_s in self._ends_s.items() if end_s <= now_s]:
                    self._remove(key, None)
                self._next_end_s = min(self._ends_s.values(), default=math.inf)
                self.changed.set()
            if not self._ends_s:
                self._has_ends.clear()

    async def next_change(self) -> None:
        """Wait until the subscription brings something, or a value expires."""
        self.changed.clear()
        await self.changed.wait()

    async def wait_until_current(self) -> None:
        """Wait for another keeper's word, while values arrive. Raises SealedContentError."""
        while self._is_awaited:
            await self.next_change()
        while not self.is_current and anyio.current_time() < self._heard_s + PATIENCE_S:
            with anyio.move_on_after(self._heard_s + PATIENCE_S - anyio.current_time()):
                await self.next_change()
        self.check_key()

    def check_key(self) -> None:
        """Raise SealedContentError if values are missing because this node cannot open them."""
        if self._lacks_key:
            raise sealed_values_error(f"{self._prefix}>")


@asynccontextmanager
async def followed[T](
    access: ValueAccess, pattern: str, state: FollowedValues[T], *, keeps: bool
) -> AsyncGenerator[FollowedValues[T]]:
    """Keep ``state`` up to date while the block runs. Entering waits for no value."""
    try:
        with unwrap_single():
            async with access.subscribe(pattern, keeps) as items, anyio.create_task_group() as group:
                group.start_soon(state.read, items)
                group.start_soon(state.expire)
                yield state
                group.cancel_scope.cancel()
    finally:
        state.is_current, state.is_over = False, True
        state.changed.set()


@asynccontextmanager
async def opened_view(access: ValueAccess, name: str, decoder: BodyDecoder) -> "AsyncGenerator[ValueView[Any]]":
    """See `SharedValues.follow`."""
    async with followed(access, f"{name}.>", FollowedValues[Any](f"{name}.", decoder), keeps=True) as state:
        await state.wait_until_current()
        if not (state.is_current or state.messages):
            raise PeerNotFoundError(
                f"this node has no copy of the values {name!r}, and no other member that keeps values answers: start "
                "one, or run `dep2p check`"
            )
        state.unread = {}
        yield ValueView(state)


class _UnreadChanges[T]:
    """Not a generator, which a timeout around one read would end."""

    def __init__(self, state: FollowedValues[T]) -> None:
        self._state = state
        self._batch: list[str] = []
        self._own_loop = OwnLoop()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> ValueChange[T]:
        self._own_loop.check()
        state = self._state
        while not state.is_over and state.unread is not None:
            # Taking the first key of a dict again and again costs the square of its size.
            self._batch = self._batch or list(reversed(state.unread))
            if not self._batch:
                await state.next_change()
            elif (found := state.unread.pop(self._batch.pop(), None)) is not None:
                return found[0]
        raise StopAsyncIteration


class ValueView[T](Mapping[str, T]):
    """The current values of a name: a read-only mapping in memory, which changes while its block runs.

    Iterating it, and its ``keys()``, ``values()`` and ``items()``, give what it held at that moment. So
    ``dict(view.items())`` is a consistent copy in any thread.
    """

    def __init__(self, state: FollowedValues[T]) -> None:
        self._state = state

    def __getitem__(self, key: str) -> T:
        return self._state.values[key]

    def __iter__(self) -> Iterator[str]:
        return iter(self._state.values.copy())

    def __len__(self) -> int:
        return len(self._state.values)

    def __repr__(self) -> str:
        return f"<ValueView of {len(self)} values, {'current' if self.is_current else 'not current'}>"

    def keys(self) -> KeysView[str]:
        """The keys at this moment."""
        return self._state.values.copy().keys()

    def values(self) -> ValuesView[T]:
        """The values at this moment."""
        return self._state.values.copy().values()

    def items(self) -> ItemsView[str, T]:
        """The keys with their values at this moment."""
        return self._state.values.copy().items()

    @property
    def is_current(self) -> bool:
        """Whether another keeper answered when it was last asked, or this node is the only keeper of its realm."""
        return self._state.is_current

    @property
    def invalid(self) -> Mapping[str, InvalidBodyError]:
        """The keys that are left out because their values have the wrong type, each with its error."""
        return self._state.invalid.copy()

    def changes(self) -> AsyncIterator[ValueChange[T]]:
        """Yield the changes since the block was entered, until it ends. The view has each before it is yielded.

        Unread changes of one key merge into the last. Each change goes to one reader.
        """
        return _UnreadChanges(self._state)
