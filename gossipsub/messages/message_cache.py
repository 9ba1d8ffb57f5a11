"""Messages of the last heartbeats: for IHAVE, and to answer IWANT. Bounded in items and bytes.

IHAVE announces the ids of recent messages to peers, and IWANT is a peer's request for some of them. The cache has one
*window* for each recent heartbeat, which lists the ids that came in it. `shift` drops the oldest window with its
messages, and a full cache evicts old messages sooner.

Most messages are never asked for, and many come in a *signed batch*: consecutive messages of one author under one
signature. To spend little on those, the cache keeps a message in one of three forms:

- *Plain*: `_entries` maps its id to the message, and a window lists the id. `put` stores this form.
- *Folded*: as plain, but all ids of a batch map to one `_FoldedBatch`, from which `get` rebuilds a message. Messages
  given to `put_own` begin plain, since their batch is not signed yet. It folds them when the next message is not of
  that batch, if they are still the newest ids of their route. A folded batch is never unfolded, and its messages must
  leave from first to last.
- *Unindexed*: the message waits in `_unindexed`, and neither `_entries` nor a window has its id. `put_all` stores this
  form for a whole batch, and for a lone message whose signature is not checked yet. When a lookup misses, or ids are
  needed for IHAVE, `_index_all` makes each batch folded and each lone message plain, in the window in which it came. It
  drops those that fail their check or repeat an id. If nobody asks, they leave without being indexed or checked.

A plain message outside a batch can also be *renewed*: `renew` lists its id once more in the newest window, without
announcing it, and counts that in `_renewals`. Each listing that leaves uses up one renewal, and the message leaves
with the last listing. The router renews each message that it writes to a paced neighbour on a public topic. Such a
neighbour may drop the message and ask for it again, and the message may have aged in its send queue.
"""

from collections import deque
from collections.abc import Callable, Sequence
from itertools import islice
from typing import Final, final

from msgspec import Struct
from msgspec.structs import replace

from dep2p.gossipsub.headers import MessageHeaders
from dep2p.gossipsub.rpc import RpcMessage, SignedBatch
from dep2p.types import PeerId

_ANNOUNCED_ALSO_MAX: Final = 5_000
"""The most ids that `announce_also` keeps for one route and heartbeat: a peer asks for no more by default."""
_UNCHECKED_MAX: Final = 4_096
"""Signatures that may have to be checked in one step: a quarter of a second."""
_NO_ROUTE: Final = ""
"""No topic has this name, so the messages under it are not announced."""

_Window = dict[str, deque[bytes]]
"""The ids of one heartbeat by route, each route's in the order in which they came."""

IsAuthentic = Callable[[Sequence[RpcMessage]], bool]
"""Checks the MAC and the signature of a lone message or a whole batch."""


@final
class _FoldedBatch(Struct, gc=False):
    """The messages of a whole batch without an object for each: CPython seldom returns the pages of small objects."""

    batch: SignedBatch
    author: bytes
    first_seqno: int
    signature: bytes
    topics: list[str]
    headers: list[MessageHeaders]
    data: list[bytes]
    """These lists hold the messages that are still kept, the last message first: they leave in their order."""

    def message(self, index: int) -> RpcMessage:
        message_id = self.batch.ids[index]
        seqno, at = (self.first_seqno + index).to_bytes(8), len(self.batch.ids) - 1 - index
        message = RpcMessage(message_id, self.author, seqno, self.topics[at], self.data[at], self.signature)
        message.headers, message.batch = self.headers[at], self.batch
        return message


class _UnindexedBatch(Struct, gc=False):
    """A whole batch or a lone message, which is kept and dropped as one thing until somebody asks for an id."""

    kept: _FoldedBatch | RpcMessage
    ids: Sequence[bytes]
    route: str
    window: _Window
    """The window that was the newest when it came. It leaves with that window."""
    size_bytes: int
    check: IsAuthentic | None
    """The check that it must pass before it is indexed; None if it is known to be authentic."""

    def is_authentic(self) -> bool:
        kept = self.kept
        return self.check is None or self.check(
            [kept] if isinstance(kept, RpcMessage) else list(map(kept.message, range(len(self.ids))))
        )


def _folded(batch: SignedBatch, messages: Sequence[RpcMessage]) -> _FoldedBatch:
    first, backward = messages[0], messages[::-1]
    topics = [message.topic for message in backward]
    headers, data = [message.headers for message in backward], [message.data for message in backward]
    return _FoldedBatch(batch, first.author, int.from_bytes(first.seqno), first.signature, topics, headers, data)


def _without_parts(message: RpcMessage) -> RpcMessage:
    """Return a copy without signature, MAC and proof. Its ``wire`` has them, and nothing else is sent again.

    A message of a whole batch stays as it is: the batch is sent from the parts.
    """
    if message.batch is not None:
        return message
    return replace(message, signature=b"", mac=b"", proof=b"", root=b"")


class MessageCache:
    """A sliding window of heartbeats.

    A message is kept under its *route*: its topic, or a pattern that matches it. So a topic costs nothing here when
    only patterns carry it.
    """

    __slots__ = (
        "_announced_also",
        "_bytes_max",
        "_entries",
        "_gossip_windows",
        "_items_max",
        "_last_own",
        "_last_route",
        "_renewals",
        "_transmissions",
        "_unindexed",
        "_unindexed_count",
        "_unindexed_routes",
        "_windows",
        "evicted",
        "payload_bytes",
    )

    def __init__(self, windows: int, gossip_windows: int, *, items_max: int, bytes_max: int) -> None:
        self._windows: deque[_Window] = deque(({} for _ in range(windows)), maxlen=windows)
        """The newest window comes first."""
        self._announced_also: deque[_Window] = deque(({} for _ in range(gossip_windows)), gossip_windows)
        """Ids that are announced under further routes. A listing here does not keep its message in the cache."""
        self._gossip_windows = gossip_windows
        """How many of the newest windows are announced."""
        self._items_max = items_max
        self._bytes_max = bytes_max
        self._entries: dict[bytes, RpcMessage | _FoldedBatch] = {}
        """The plain and folded messages by id."""
        self._unindexed: deque[_UnindexedBatch] = deque()
        """The oldest comes first."""
        self._unindexed_count = 0
        """The number of messages in `_unindexed`."""
        self._unindexed_routes: dict[str, _UnindexedBatch] = {}
        """The newest unindexed batch of each route that has one."""
        self._last_own: RpcMessage | None = None
        self._last_route = ""
        """The message and route of the last `put_own`, by which the next call finds the batch to fold."""
        self._renewals: dict[bytes, int] = {}
        """How many further times an id is listed in the windows. Its message leaves with the last one."""
        self._transmissions: dict[bytes, dict[PeerId, int]] = {}
        """How often each message was sent to each peer in answer to IWANT."""
        self.payload_bytes: int = 0
        """Bytes of payload and headers kept."""
        self.evicted: int = 0
        """Messages dropped before their time for want of room."""

    def __len__(self) -> int:
        return len(self._entries) + self._unindexed_count

    def __contains__(self, message_id: bytes) -> bool:
        if message_id not in self._entries:
            self._index_all()
        return message_id in self._entries

    def put(self, message: RpcMessage, route: str) -> None:
        """Keep a message in the newest window. Call it once per id."""
        entries = self._entries
        message_id = message.id
        if message_id in entries:
            return
        entries[message_id] = _without_parts(message) if message.proof else message
        self.payload_bytes += len(message.data) + message.headers.size_bytes
        window = self._windows[0]
        ids = window.get(route)
        if ids is None:
            ids = window[route] = deque()
        ids.append(message_id)
        while len(entries) + self._unindexed_count > self._items_max or self.payload_bytes > self._bytes_max:
            self._evict_oldest()

    def renew(self, message: RpcMessage) -> None:
        """Keep a message for all windows from now on, also if it has expired, without announcing it again."""
        assert message.batch is None, "the messages of a signed batch must leave in their order"
        if message.id in self:
            self._renewals[message.id] = self._renewals.get(message.id, 0) + 1
            self._windows[0].setdefault(_NO_ROUTE, deque()).append(message.id)
        else:
            self.put(message, _NO_ROUTE)

    def put_own(self, message: RpcMessage, route: str) -> None:
        """Do `put` for a message of this node, and fold the batch before it once that is signed."""
        last, self._last_own = self._last_own, message
        if last is not None and last.batch is not None and last.batch is not message.batch:
            kept = [each for each in map(self._entries.get, last.batch.ids) if isinstance(each, RpcMessage)]
            newest = list(islice(reversed(self._windows[0].get(self._last_route, ())), len(kept)))
            if tuple(reversed(newest)) == last.batch.ids:  # all of them, and in the order in which they leave
                self._entries.update(dict.fromkeys(last.batch.ids, _folded(last.batch, kept)))
        self._last_route = route
        self.put(message, route)

    @property
    def takes_unchecked(self) -> bool:
        """Whether `put_all` may be given a check."""
        return len(self._unindexed) < _UNCHECKED_MAX

    def put_all(self, messages: Sequence[RpcMessage], route: str, check: IsAuthentic | None = None) -> None:
        """Do `put` for messages that follow each other in a batch or series.

        With ``check`` they are a lone message or a whole batch, which is announced or sent only if it passes that.
        """
        first, window = messages[0], self._windows[0]
        if first.batch is not None and len(first.batch.ids) == len(messages):
            size_bytes = sum([len(message.data) + message.headers.size_bytes for message in messages])
            batch = _UnindexedBatch(_folded(first.batch, messages), first.batch.ids, route, window, size_bytes, check)
        elif check is not None:
            batch = _UnindexedBatch(
                first, (first.id,), route, window, len(first.data) + first.headers.size_bytes, check
            )
        else:
            for message in messages:
                self.put(message, route)
            return
        self._unindexed.append(batch)
        self._unindexed_routes[route] = batch
        self._unindexed_count += len(messages)
        self.payload_bytes += batch.size_bytes
        while len(self._entries) + self._unindexed_count > self._items_max or self.payload_bytes > self._bytes_max:
            self._evict_oldest()

    def announce_also(self, ids: Sequence[bytes], route: str) -> None:
        """Announce messages that were just put under a further route."""
        window = self._announced_also[0]
        if route not in window:
            window[route] = deque(maxlen=_ANNOUNCED_ALSO_MAX)
        window[route].extend(ids)

    def _index_all(self) -> None:
        """Move all unindexed messages into `_entries` and their windows, except those that are forged or repeated."""
        while self._unindexed:
            batch = self._take_unindexed()
            if self._entries.keys().isdisjoint(batch.ids) and batch.is_authentic():
                self._entries.update(dict.fromkeys(batch.ids, batch.kept))
                batch.window.setdefault(batch.route, deque()).extend(batch.ids)
                self.payload_bytes += batch.size_bytes

    def _take_unindexed(self) -> _UnindexedBatch:
        """Remove the oldest unindexed batch from the cache and its counts, and return it."""
        oldest = self._unindexed.popleft()
        if self._unindexed_routes[oldest.route] is oldest:
            del self._unindexed_routes[oldest.route]
        self._unindexed_count -= len(oldest.ids)
        self.payload_bytes -= oldest.size_bytes
        return oldest

    def get(self, message_id: bytes) -> RpcMessage | None:
        """Return the message, or None when it is gone."""
        kept = self._entries[message_id] if message_id in self else None
        return kept.message(kept.batch.ids.index(message_id)) if isinstance(kept, _FoldedBatch) else kept

    def count_transmission(self, message_id: bytes, peer: PeerId) -> int:
        """Count one more answer to this peer's asking; returns how many that makes."""
        counts = self._transmissions.setdefault(message_id, {})
        count = counts.get(peer, 0) + 1
        counts[peer] = count
        return count

    def has_gossip(self, topic: str) -> bool:
        """Whether `gossip_ids` may find any."""
        for window, also in zip(self._windows, self._announced_also, strict=False):
            if topic in window or topic in also:
                return True
        return topic in self._unindexed_routes

    def gossip_ids(self, topic: str, *, skips_newest: bool = False) -> list[bytes]:
        """Return the ids to announce, newest window first."""
        if topic in self._unindexed_routes or any(topic in also for also in self._announced_also):
            self._index_all()
        found: list[bytes] = []
        for index in range(skips_newest and self._gossip_windows > 1, self._gossip_windows):
            ids = self._windows[index].get(topic)
            if ids:
                found.extend(ids)
            also = self._announced_also[index].get(topic)
            if also:
                found.extend(filter(self._entries.__contains__, also))
        return found

    def shift(self) -> None:
        """Forget the oldest window, since a heartbeat has passed."""
        windows = self._windows
        oldest = windows[-1]
        while self._unindexed and self._unindexed[0].window is oldest:
            self._take_unindexed()
        before = len(self._entries)
        for ids in oldest.values():
            self._remove(ids)
        if oldest:
            oldest.clear()
            if before > 2 * len(self._entries) + 64:
                self._entries = dict(self._entries.items())  # a dict keeps the table of its largest size
        windows.rotate(1)
        self._announced_also.appendleft({})

    def _evict_oldest(self) -> None:
        """Drop a batch or a hundredth of the messages: one at a time would cost as much as keeping them."""
        if self._unindexed_count > len(self._entries):
            self.evicted += len(self._take_unindexed().ids)
            return
        for window in reversed(self._windows):
            for topic, ids in window.items():
                count = min(len(ids), 1 + len(self._entries) // 128)
                self.evicted += self._remove([ids.popleft() for _ in range(count)])
                if not ids:
                    del window[topic]
                return

    def _use_renewal(self, message_id: bytes) -> bool:
        """Use up one renewal of a message, and return whether it had one."""
        count = self._renewals.pop(message_id, 0)
        if count > 1:
            self._renewals[message_id] = count - 1
        return count > 0

    def _remove(self, message_ids: Sequence[bytes]) -> int:
        """Drop those of the messages that were not renewed, and return their number."""
        if self._renewals:
            message_ids = [each for each in message_ids if not self._use_renewal(each)]
        size = 0
        for kept in map(self._entries.pop, message_ids):
            if type(kept) is _FoldedBatch:
                size += len(kept.data.pop()) + kept.headers.pop().size_bytes
            else:
                size += len(kept.data) + kept.headers.size_bytes
        self.payload_bytes -= size
        if self._transmissions:
            for message_id in message_ids:
                self._transmissions.pop(message_id, None)
        return len(message_ids)
