"""A named set of keys with values, each of them the retained value of a topic."""

from collections.abc import Iterator, Mapping
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from decimal import Decimal
from typing import Any, Final, NamedTuple, cast

import anyio
import msgspec

from dep2p.base.arguments import WrongTypeError, check_text, checks_arguments, unchecked
from dep2p.base.concurrency.exception_groups import first_error
from dep2p.base.encoding.bodies import CONTENT_TYPE, decoder_of, encode_message
from dep2p.base.shapes import is_mapping
from dep2p.base.topic_patterns import has_wildcard
from dep2p.calls.state.access import FOLDERS, ValueAccess, check_state_name
from dep2p.calls.state.view import PATIENCE_S, ValueView, opened_view
from dep2p.errors import InvalidBodyError, PeerNotFoundError
from dep2p.gossipsub.headers import OwnHeader
from dep2p.topic_types import TopicMessage, check_retain
from dep2p.types import Headers

_TOPIC_BYTES_MAX: Final = 1_024
_WRITES_MAX: Final = 128
"""As many as a node joins into one request and one commit."""
_ASK_AGAIN_S: Final = 1.0


@dataclass(frozen=True, slots=True)
class ValueDifferences:
    """What ``update`` or ``replace`` has done."""

    added: tuple[str, ...]
    """The keys that had no value."""
    changed: tuple[str, ...]
    """The keys that had another value."""
    deleted: tuple[str, ...]
    """The keys that ``replace`` has deleted."""
    unchanged: int
    """How many keys had their value already, and were not written."""


class _EncodedValue(NamedTuple):
    topic: str
    body: bytes
    headers: Headers | None

    def is_in(self, stored: TopicMessage) -> bool:
        has_same_type = stored.headers.get(CONTENT_TYPE) == (self.headers or {}).get(CONTENT_TYPE)
        return stored.body == self.body and has_same_type and OwnHeader.EXPIRY_MS not in stored.headers.own


def topic_of(name: str, key: str) -> str:
    """Return the topic of a key. Raises ``ValueError`` if it makes none, and ``TypeError``."""
    check_text(key, "a key")
    if not key or has_wildcard(topic := f"{name}.{key}") or len(topic.encode()) > _TOPIC_BYTES_MAX:
        raise ValueError(
            f"{key[:80]!r} cannot be a key: it needs 1 to {_TOPIC_BYTES_MAX - len(name.encode()) - 1:,} bytes, and no "
            "part between its dots may be * or >"
        )
    return topic


@checks_arguments
class SharedValues[T]:
    """The values of one name, from ``values(name, type)``. A key is the topic ``NAME.KEY``, and needs its rights.

    A call that writes raises ``ValueError`` for a key that makes no topic and for an empty value, and InvalidBodyError
    for a value of the wrong type, before it writes anything. It also raises what ``publish`` does with ``retain``.
    """

    def __init__(self, access: ValueAccess, name: str, value_type: object) -> None:
        check_state_name(name)
        if name == FOLDERS:
            raise ValueError(f"the name {FOLDERS!r} holds the versions of shared folders: choose another")
        self.name: str = name
        self._access = access
        self._decoder = decoder_of(value_type)

    def _encoded(self, key: str, value: T) -> _EncodedValue:
        # In a body a Decimal is a JSON string, which a reader of floats would drop.
        if isinstance(value, Decimal) and value.is_finite():
            number, decoded = self._checked(key, msgspec.Raw(str(value)))
            if not isinstance(decoded, Decimal) or decoded == value:  # pydantic reads a number through a float
                return number
        return self._checked(key, value)[0]

    def _checked(self, key: str, value: object) -> tuple[_EncodedValue, object]:
        """Return a value's encoding, and what a view makes of it."""
        encoded = _EncodedValue(topic_of(self.name, key), *encode_message(cast(Any, value), None))
        if not encoded.body:
            raise ValueError(f"the value of {key[:80]!r} is empty, which would delete it: call delete() for that")
        try:
            return encoded, self._decoder.message(encoded)  # or every view would drop the key
        except InvalidBodyError as error:
            error.add_note(f"It is the value of the key {key[:80]!r}. Nothing was written.")
            raise

    @unchecked
    async def set(self, key: str, value: T, *, expiry_s: float | None = None) -> None:
        """Set a key, for ``expiry_s`` seconds or until it is replaced. Returns when a keeper has committed it."""
        check_retain(True, expiry_s, public=False)
        await self._access.retain(*self._encoded(key, value), expiry_s)

    async def delete(self, key: str) -> None:
        """Delete a key. It need not exist."""
        await self._access.retain(topic_of(self.name, key), b"", None, None)

    async def get(self, key: str, *, allow_old: bool = False) -> T | None:
        """Return the value of a key, or None. To read often, or to know whether a value is current, use `follow`.

        Raises PeerNotFoundError if no other keeper answers. With ``allow_old`` it then reads this node's copy, if there
        is one. Also raises SealedContentError, and InvalidBodyError for a value of the wrong type.
        """
        found = await self._access.read(topic_of(self.name, key))
        if not (found.is_confirmed or allow_old):
            raise PeerNotFoundError(
                f"no other member that keeps the values {self.name!r} answers, so this node's copy may be old: read it "
                "with get(key, allow_old=True), or with follow()"
            )
        return self._decoder.message(found[0]) if found else None

    @unchecked
    async def update(self, values: Mapping[str, T]) -> ValueDifferences:
        """Set the keys whose values differ from the stored ones, and leave all others alone.

        If no other keeper answers within ten seconds, it compares with this node's copy, so it suits one writer. The
        writes are not atomic. After an error some may have been made, and the same call makes the rest.
        """
        return await self._write_differences(values, deletes=False)

    @unchecked
    async def replace(self, values: Mapping[str, T]) -> ValueDifferences:
        """Do as `update`, and then delete all other keys. Raises ``ValueError`` if ``values`` is empty."""
        return await self._write_differences(values, deletes=True)

    async def _write_differences(self, values: Mapping[str, T], *, deletes: bool) -> ValueDifferences:
        if not is_mapping(values):
            raise WrongTypeError(f"the values must be a dict of keys and values, not {type(values).__name__}")
        if deletes and not values:
            raise ValueError(f"replace() without values would delete all of {self.name!r}: call delete() for each key")
        wanted = {key: self._encoded(key, value) for key, value in values.items()}
        stored = {each.topic[len(self.name) + 1 :]: each for each in await self._stored()}
        writes = {key: each for key, each in wanted.items() if key not in stored or not each.is_in(stored[key])}
        removals = {key: _EncodedValue(each.topic, b"", None) for key, each in stored.items() if key not in wanted}
        # Only the node knows its size limit. If the largest value passes it, all do.
        by_size = sorted(writes.values(), key=lambda each: -len(each.body))
        for batch in (by_size[:1], by_size[1:], list(removals.values()) if deletes else []):
            await self._write_all(batch)
        return ValueDifferences(
            added=tuple(key for key in writes if key not in stored),
            changed=tuple(key for key in writes if key in stored),
            deleted=tuple(removals) if deletes else (),
            unchanged=len(wanted) - len(writes),
        )

    async def _stored(self) -> list[TopicMessage]:
        until_s = anyio.current_time() + PATIENCE_S
        while True:
            try:
                found = await self._access.read(f"{self.name}.>")
                if found.is_confirmed or anyio.current_time() >= until_s:
                    return found
            except PeerNotFoundError:
                if anyio.current_time() >= until_s:
                    raise
            await anyio.sleep(_ASK_AGAIN_S)

    async def _write_all(self, batch: list[_EncodedValue]) -> None:
        async def write(work: Iterator[_EncodedValue]) -> None:
            for each in work:
                await self._access.retain(*each, None)

        work = iter(batch)
        try:
            async with anyio.create_task_group() as group:
                for _ in range(min(_WRITES_MAX, len(batch))):
                    group.start_soon(write, work)
        except ExceptionGroup as errors:  # joined writes fail together
            raise first_error(errors) from None

    def follow(self) -> AbstractAsyncContextManager[ValueView[T]]:
        """Keep all values in memory while the block runs: ``async with prices.follow() as view: view["tea"]``.

        A node with a data directory also keeps them on disk. Entering waits until they are current, and after ten
        seconds without progress gives the stored ones. Raises PeerNotFoundError if there are none, SealedContentError,
        AccessDeniedError, and TooManyTopicsError above the node's 32 patterns.
        """
        return self._access.hosted(
            opened_view(self._access, self.name, self._decoder), f"values({self.name!r}).follow()"
        )
