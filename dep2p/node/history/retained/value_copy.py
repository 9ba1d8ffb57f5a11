"""This node's copy of a realm's retained values: the table, kept among the definitions of the queue store."""

import hashlib
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

import trio
from msgspec import Struct

from dep2p.base.seams import entropy
from dep2p.errors import AccessDeniedError, ProtocolError, SealedContentError, StoreFullError
from dep2p.gossipsub.headers import MessageHeaders
from dep2p.gossipsub.rpc import RpcMessage
from dep2p.node.history.capture.envelope import message_of, sender_of
from dep2p.node.history.retained.checks import (
    ROWS_PER_STEP,
    AuthorWatch,
    authentic,
    is_revoked,
    opened,
    parsed,
    wall_ms,
)
from dep2p.node.history.retained.keepers import Keepers, ValueNews
from dep2p.node.history.retained.table import KeptValue, ValueTable
from dep2p.protocols.capture.reconcile import summary
from dep2p.protocols.capture.retained_wire import (
    PrepareValue,
    PutValues,
    ReadValues,
    ValuePrepared,
    ValueRow,
    ValuesDescribed,
    ValuesPage,
    ValuesPut,
)
from dep2p.protocols.capture.wire import decode, encode
from dep2p.protocols.rights.seal_mark import is_sealed
from dep2p.topic_types import TopicMessage
from dep2p.types import PeerId
lazy from dep2p.node.queues.broker.engine import QueueEngine

_LATE_MS: Final = 500
"""A younger value may only have overtaken its live message."""
PAGE_ITEMS: Final = 1_024
_PAGE_BYTES: Final = 524_288
_ROW_BYTES: Final = 24
_PAGE_HEAD_BYTES: Final = 96
"""More than a request or reply adds to its only value."""
_SEARCHED_ITEMS: Final = 16_384
_REPAIR_SLACK: Final = 2
"""Keepers that were apart may each have filled up. They must still come to agree."""


class _StoredValue(Struct, frozen=True, array_like=True):
    published_ms: int
    envelope: bytes
    data: bytes
    is_owed: bool = False


def count_live(records: Iterable[bytes]) -> int:
    """Count the stored records that have a value which is neither deleted nor expired."""
    count, now_ms = 0, wall_ms()
    for record in records:
        with suppress(ProtocolError):  # a keeper drops a damaged one, too
            stored = decode(record, _StoredValue)
            message = message_of(stored.envelope, stored.data)
            count += KeptValue.of(message, stored.envelope, stored.published_ms).ends_ms > now_ms
    return count


class ValueListeners(Struct, frozen=True):
    """What a copy calls when its values change."""

    on_stored: Callable[[KeptValue, PeerId, ValueNews], None]
    """Gets each new value and the member that it came from, for the other keepers."""
    on_value: Callable[[ValueNews], bool]
    """Tells the MQTT broker, and returns whether that has yet to pass the value on."""
    on_late: Callable[[str], None]
    """Gets the topic of a value whose live message may have been lost."""
    on_replacing: Callable[[str, MessageHeaders], None]
    """Gets the topic and headers of a value that is about to be stored."""


class ValueCopy:
    """Stores and serves values. Without an engine they are only in memory."""

    def __init__(self, keepers: Keepers, engine: "QueueEngine | None", listeners: ValueListeners) -> None:
        limits = keepers.limits
        self.table: ValueTable = ValueTable(limits.retained_items_max, limits.retained_bytes_max, self._forget)
        self._listeners = listeners
        self.owed: set[str] = set()
        """The topics whose values the MQTT broker has yet to pass on. The mark is stored with the value."""
        self._awaiting_key: dict[str, ValueNews] = {}
        self._keepers = keepers
        self._engine = engine
        self._watch = AuthorWatch(keepers)
        self._realm_id = keepers.membership.realm_id
        self._run = 1 + entropy.randbits(47)
        self._page_bytes = min(_PAGE_BYTES, limits.message_bytes_max // 2)

    async def load(self, records: list[bytes]) -> None:
        """Take the records of the store, and empty the list. Another keeper supplies a damaged one again."""
        values: list[KeptValue] = []
        while records:
            if not len(records) % PAGE_ITEMS:
                await trio.lowlevel.checkpoint()
            try:
                stored = decode(records.pop(), _StoredValue)
                message = message_of(stored.envelope, stored.data)
            except ProtocolError:
                self._keepers.counts["values_refused_not_authentic"] += 1
            else:
                values.append(KeptValue.of(message, stored.envelope, stored.published_ms))
                if stored.is_owed:
                    self.owed.add(message.topic)
        # In this order, values that share a signature are neighbours, which makes them cheaper to check.
        for at, value in enumerate(sorted(values, key=lambda each: each.key)):
            if not at % PAGE_ITEMS:
                await trio.lowlevel.checkpoint()
            self.table.put(value, wall_ms())
            self._watch.authors.setdefault(value.version[2], None)

    def unload(self) -> list[bytes]:
        """Return the records for `load`, should the realm be joined again."""
        return list(map(self._record, self.table.values()))

    def store(self, value: KeptValue, source: PeerId, message: RpcMessage, *, is_live: bool) -> None:
        """Take a message's value, unless a later one is there. It is durable after `flush`.

        ``is_live``: this node has published the message, or has got it from the log.
        """
        if not self.table.is_news(value, now_ms := wall_ms()):
            return
        before = self.table.get(value.topic)
        self.table.put(value, now_ms)
        self._watch.authors.setdefault(value.version[2], None)
        is_change = not (value.is_dead and (before is None or before.is_dead))
        replaced = None if before is None else sender_of(before.version[2])
        news = ValueNews(value.topic, sender_of(message.author), message.headers, is_live, is_change, replaced)
        self._announce(value, news)
        self._keepers.counts["values_stored"] += 1
        self._listeners.on_stored(value, source, news)
        is_late = not is_live and now_ms - value.published_ms >= _LATE_MS
        if source != self._keepers.own and is_change and is_late and not self._keepers.pubsub.has_seen(message.id):
            self._listeners.on_late(value.topic)

    def _announce(self, value: KeptValue, news: ValueNews) -> None:
        if self._awaits_key(value):
            self._awaiting_key[value.topic] = news
        else:
            self._awaiting_key.pop(value.topic, None)
        if self._listeners.on_value(news):
            self.owed.add(value.topic)
        else:
            self.owed.discard(value.topic)
        self._write(value.topic, self._record(value))

    def _awaits_key(self, value: KeptValue) -> bool:
        return is_sealed(value.data) and self._keepers.membership.sealer.awaits_key(value.data)

    def announce_opened(self) -> None:
        """Announce again the values that came before their key, as after an outage with a change of keys."""
        for topic, news in list(self._awaiting_key.items()):
            value = self.table.get(topic)
            if value is None:
                del self._awaiting_key[topic]
            elif not self._awaits_key(value):
                self._announce(value, news)

    def clear_owed(self, topic: str) -> None:
        """Remove a topic from `owed`."""
        self.owed.discard(topic)
        if (value := self.table.get(topic)) is not None:
            self._write(topic, self._record(value))

    async def drop_revoked(self) -> bool:
        """Drop the values that this copy took before it knew that their authors had lost the right. Other keepers
        refuse them, so the copies would differ for ever. Returns whether there were any."""
        authors, has_dropped = self._watch.changed(), False
        for at, value in enumerate(self.table.values() if authors else (), 1):
            if not at % PAGE_ITEMS:
                await trio.lowlevel.checkpoint()
            topic, author = value.topic, value.version[2]
            is_suspect = author in authors and self.table.get(topic) is value
            if is_suspect and is_revoked(self._keepers, author, topic, value.published_ms):
                self.table.discard(topic)
                self._write(topic, None)
                self._keepers.counts["values_refused_not_authentic"] += 1
                has_dropped = True
        return has_dropped

    async def flush(self) -> None:
        """Wait until all values are committed. Raises StoreError."""
        if self._engine is not None:
            registry = self._engine.registry
            refusals = registry.value_refusals
            registry.retry_values()
            await self._engine.flush()
            if registry.value_refusals != refusals:
                raise StoreFullError("no room for retained values: free some disk space, then publish again")

    def stats(self) -> dict[str, int]:
        """Return the size of the copy."""
        table = self.table
        table.sweep(wall_ms())
        return {"values": table.items[False], "bytes": table.bytes[False], "deletions": table.items[True]}

    def _forget(self, topic: str) -> None:
        self._keepers.counts["deletions_forgotten"] += 1
        self._write(topic, None)

    def _record(self, value: KeptValue) -> bytes:
        return encode(_StoredValue(value.published_ms, value.envelope, value.data, value.topic in self.owed))

    def _write(self, topic: str, record: bytes | None) -> None:
        if record is None:
            self.owed.discard(topic)
        if self._engine is not None:
            name = hashlib.sha256(topic.encode()).hexdigest()[:32]
            self._engine.registry.store(f"retained/{self._realm_id}/{name}", record)
            self._engine.changed()

    def current(self, topic: str, *, with_removals: bool = False) -> list[TopicMessage]:
        """Return the values of a topic or pattern that this node can open. A removal has an empty body."""
        found: list[TopicMessage] = []
        now_ms = wall_ms()
        for _, value in self.table.changed(topic, 0, self.table.end)[0]:
            if value.ends_ms > now_ms or (with_removals and value.ends_ms < value.published_ms):
                try:
                    found.append(
                        opened(self._keepers, message_of(value.envelope, value.data), None, value.published_ms)
                    )
                except SealedContentError:
                    self._keepers.counts["values_not_opened"] += 1
        return found

    def exceeds(self, value: KeptValue, bytes_max: int) -> bool:
        """Whether a value is too large for a member whose size limit is ``bytes_max``; 0 if that is not known."""
        return (
            0
            < bytes_max
            < min(len(value.envelope) + len(value.data) + _PAGE_HEAD_BYTES, self._keepers.limits.message_bytes_max)
        )

    def page_of(self, values: Iterable[KeptValue], bytes_max: int = 0, paced_bytes: int = 0) -> list[ValueRow]:
        """Return the rows of the first values that fit into one request or reply, and into ``paced_bytes`` unless
        that is 0. ``bytes_max``: as in `exceeds`."""
        rows: list[ValueRow] = []
        room, now_ms = min(filter(None, (self._page_bytes, bytes_max // 2, paced_bytes)), default=0), wall_ms()
        for value in values:
            room -= len(value.envelope) + len(value.data) + _ROW_BYTES
            if rows and (room < 0 or len(rows) == PAGE_ITEMS):
                break
            rows.append(value.row(now_ms))
        return rows

    # Requests

    def prepare(self, request: PrepareValue) -> ValuePrepared:
        """Return for each topic the stamp to exceed, and whether there is room."""
        now_ms = wall_ms()

        def answer(topic: str, size_bytes: int) -> tuple[int, str]:
            if refusal := self.table.refusal(topic, size_bytes, now_ms):
                self._keepers.counts["values_refused_full"] += 1
            before = self.table.get(topic)
            return 0 if before is None else before.version[0], refusal

        stamp, refusal = answer(request.topic, request.size_bytes)
        return ValuePrepared(stamp, self._keepers.now_us(), refusal, [answer(*each) for each in request.more])

    async def put(self, peer: PeerId, request: PutValues, *, is_live: bool = False) -> ValuesPut:
        """Commit values. Raises ProtocolError, AccessDeniedError, StoreError."""
        table, now_ms, refused, is_denied = self.table, wall_ms(), "", False
        for at in range(0, len(request.rows), ROWS_PER_STEP):
            step = parsed(request.rows[at : at + ROWS_PER_STEP])
            values = [(KeptValue.of(message, row[1], now_ms - row[0]), message) for row, message in step]
            values = [each for each in values if table.is_news(each[0], now_ms)]
            aged = [(message, now_ms - value.published_ms) for value, message in values]
            verdicts = await authentic(self._keepers, peer, aged)
            for (value, message), is_authentic in zip(values, verdicts, strict=True):
                size = value.size_bytes if value.ends_ms > now_ms else 0
                if not is_authentic:
                    is_denied = True
                elif refusal := table.refusal(value.topic, size, now_ms, _REPAIR_SLACK if request.is_repair else 1):
                    self._keepers.counts["values_refused_full"] += 1
                    refused = refusal
                elif table.is_news(value, now_ms):
                    self._listeners.on_replacing(value.topic, message.headers)
                    self.store(value, peer, message, is_live=is_live)
        await self.flush()
        if is_denied and not request.is_repair:
            raise AccessDeniedError("the value lacks its author's signature, or the author may not publish it")
        return ValuesPut(refused)

    def describe(self) -> ValuesDescribed:
        """Describe the table."""
        return ValuesDescribed(self._run, self.table.end, summary(self.table.keys).fingerprint)

    def read(self, request: ReadValues) -> ValuesPage:
        """Return a page of changes. Raises ProtocolError after a restart."""
        if request.run != self._run:
            raise ProtocolError("the keeper has restarted")
        found: list[tuple[int, KeptValue]] = []
        end = request.after
        for _ in range(_SEARCHED_ITEMS // PAGE_ITEMS):
            changes, end = self.table.changed(request.topic, end, PAGE_ITEMS)
            found += changes
            if end >= self.table.end or 2 * len(found) >= PAGE_ITEMS:
                break
        large = {change for change, value in found if self.exceeds(value, request.bytes_max)}
        found = [each for each in found if each[0] not in large]
        rows = self.page_of([value for _, value in found], request.bytes_max)
        end = end if len(rows) == len(found) else found[len(rows) - 1][0]
        return ValuesPage(rows, end, end >= self.table.end, sum(each <= end for each in large))
