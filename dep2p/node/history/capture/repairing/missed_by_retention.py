"""Finds the messages of another copy that retention has kept from this one.

Repair fetches nothing that has expired here, or that is older than a removed message of its author. That is right for
history, but a channel wants every message, and a reader that changes copies must not skip one. So after a complete
round, this lists what the other log has gained since the round before, and sorts out what is absent here:

- A reliable message that this copy has never had is fetched after all, if the queue has a channel.
- For any other, readers are told not to skip that part of the other log.
- A reliable message that the other copy has already removed is recorded as a loss of the channels.

Repair lists nothing while it cannot have left anything out.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Final, NamedTuple

import trio
from msgspec import Struct

from dep2p.base.seams import threads
from dep2p.control.losses import ACCEPTED_MESSAGES, DataLoss
from dep2p.errors import ProtocolError
from dep2p.gossipsub.chained_headers import previous_in_pattern
from dep2p.gossipsub.rpc import RpcMessage
from dep2p.node.history.capture.channels.channel_shadows import ListKeys
from dep2p.node.history.capture.envelope import stream_of
from dep2p.node.history.capture.live_first import LONG_JOB_ITEMS
from dep2p.node.history.capture.recording.history import History
from dep2p.node.history.capture.sources import PATIENCE_S
from dep2p.protocols.capture.log_index import is_reliable, key_of
from dep2p.protocols.capture.wire import KEY_BYTES, Compared, Page
from dep2p.protocols.queues.channel_notes import compared_with
from dep2p.protocols.queues.queue import Queue
from dep2p.storage.losses import OnLoss
from dep2p.types import PeerId

_GAPS_NOTE: Final = "gaps"
_GAPS_MAX: Final = 256
_DOUBTED_MAX: Final = 4_096
"""The most missing messages of one copy that are watched. One that stays missing is enough for a report."""


class FinishedRound(Struct, frozen=True, kw_only=True):
    """A round of repair that has fetched all that the comparison of keys has found."""

    peer: PeerId
    state: Compared
    follows_break: bool
    """Whether the two copies have not compared for a while, or this one has restarted."""
    has_removed_since: bool
    """Whether this copy has removed a message that it had stored after the last complete round began."""
    has_refused_expired: bool
    has_third_copy: bool
    is_any_apart: bool
    """Whether no round has been completed lately with some third copy."""
    list_keys: ListKeys
    read_after: Callable[[int], Awaitable[Page]]
    """Fetches a page of the other log, which also says what was removed after that offset."""
    fetch: Callable[[list[int], int | None], Awaitable[None]]
    """Fetches the messages at some offsets. With a Unix time, it ignores the retention for those from then on."""


class _Absent(NamedTuple):
    never_had: list[int]
    """The other copy's offsets of reliable messages that this one has certainly never stored."""
    doubtful: list[bytes]
    """The keys of reliable messages of which it has forgotten that."""
    last: int
    """The last offset of any message that it may not have had, also a plain one."""


class MissedByRetention:
    """The part of one loaded queue's repair that looks below its retention. Its calls raise Dep2pError."""

    def __init__(self, queue: Queue, history: History, on_loss: OnLoss) -> None:
        self._queue = queue
        self._copy = history.copy
        self._pace = history.pace
        self._on_loss = on_loss
        self._doubted: dict[PeerId, tuple[float, set[bytes]]] = {}
        """By copy: the keys of missing messages that it cannot supply, and when the first was noticed. Their authors
        may still bring them."""

    async def note_gaps(self, messages: Sequence[RpcMessage]) -> None:
        """Store the keys of the missing predecessors of messages that their authors have brought.

        The other copy names only its last removed message of each topic, which this one may have had.
        """
        queue = self._queue
        if not (queue.channels and compared_with(queue)) or queue.options.capture_last or self._copy.is_building:
            return
        before: dict[bytes, int] = {}
        for message in messages:
            stream, previous = stream_of(message), previous_in_pattern(message.headers, queue.options.capture)
            if previous and before.get(stream) != previous and len(gaps := self._gaps()) < _GAPS_MAX:
                key = key_of(stream, previous)
                if key not in gaps and await self._has_never_had(key):
                    self._store_gaps([*self._gaps(), key])
            before[stream] = int.from_bytes(message.seqno)

    def _gaps(self) -> list[bytes]:
        raw = self._queue.notes.get(_GAPS_NOTE, b"")
        return [raw[at : at + KEY_BYTES] for at in range(0, len(raw), KEY_BYTES)]

    def _store_gaps(self, keys: list[bytes]) -> None:
        if keys != self._gaps() and not self._queue.is_deleted:
            self._queue.set_note(_GAPS_NOTE, b"".join(keys) or None)

    async def review(self, finished: FinishedRound) -> int:
        """Fetch or report what a round has left out. Return the other log's last offset that readers must not skip."""
        queue, copy, peer, state = self._queue, self._copy, finished.peer, finished.state
        if queue.options.capture_last:
            return 0
        known = copy.reviewed_until(peer, state.log)
        after = known if known is not None and known <= state.end else 0  # a restored log uses its offsets again
        left_out = 0
        if after < state.end and self._may_have_left_out(finished):
            if known is None and state.messages.count > LONG_JOB_ITEMS:
                left_out = state.end
            else:
                left_out = await self._review_gained(finished, after, is_first=known is None)
        if queue.channels and finished.follows_break and known is not None and after < state.end:
            await self._review_removed(finished, after)
        if await self._settle_doubts(finished):  # otherwise a restart must find them again
            copy.note_reviewed(peer, state.log, state.end)
            if not (finished.is_any_apart or self._doubted):
                self._store_gaps([])
        return left_out

    async def _review_removed(self, finished: FinishedRound, after: int) -> None:
        """Look for messages that the other copy has stored and removed while the two were apart."""
        page = await finished.read_after(after)
        keys = [key_of(stream, seqno) for _, stream, seqno in page.removed]
        if page.is_cut:
            keys += self._gaps()
        self._doubt(finished.peer, [key for key in filter(is_reliable, keys) if await self._has_never_had(key)])

    def _may_have_left_out(self, finished: FinishedRound) -> bool:
        if self._queue.channels and (finished.has_removed_since or finished.has_refused_expired):
            return True
        # Only from a third copy can the other one get a message that is older than what was removed here long ago.
        has_third_copy = finished.has_third_copy or len(compared_with(self._queue)) > 1
        return has_third_copy and bool(self._copy.index.removals.floors.seqnos)

    async def _review_gained(self, finished: FinishedRound, after: int, *, is_first: bool) -> int:
        """``is_first``: the other log may begin with a history that this copy was never meant to have."""
        queue, left_out = self._queue, 0
        while after < finished.state.end:
            keys, until = await finished.list_keys(after + 1, finished.state.end)
            if until <= after:
                raise ProtocolError("the lists of another copy do not advance")
            began_s = trio.current_time()
            absent = await self._absent_of(keys)
            await self._pace.rest(began_s, len(keys))
            if queue.channels and absent.never_had:
                begin_us = min(map(queue.begin_us, queue.channels.values()))
                await finished.fetch(sorted(absent.never_had), None if is_first else begin_us)
            if queue.channels and finished.follows_break and not is_first:
                self._doubt(finished.peer, absent.doubtful)
            after, left_out = until, max(left_out, absent.last)
        return left_out

    async def _absent_of(self, keys: dict[bytes, int]) -> _Absent:
        never_had, doubtful, last = list[int](), list[bytes](), 0
        for key, seq in keys.items():
            if await self._has_had(key):
                continue
            last = max(last, seq)
            if is_reliable(key) and await self._has_never_had(key):
                never_had.append(seq)
            elif is_reliable(key):
                doubtful.append(key)
        return _Absent(never_had, doubtful, last)

    async def _has_had(self, key: bytes) -> bool:
        return await self._copy.paged(self._copy.index.has_had_key, key)

    async def _has_never_had(self, key: bytes) -> bool:
        return await self._copy.paged(self._copy.index.has_never_had, key)

    def _doubt(self, peer: PeerId, keys: list[bytes]) -> None:
        if keys:
            _, doubted = self._doubted.setdefault(peer, (trio.current_time(), set()))
            doubted.update(keys[: _DOUBTED_MAX - len(doubted)])

    async def _settle_doubts(self, finished: FinishedRound) -> bool:
        """Record the loss of the messages that nobody has brought in time. Return False until then."""
        if (peer := finished.peer) not in self._doubted:
            return True
        since_s, doubted = self._doubted[peer]
        doubted -= {key for key in sorted(doubted) if await self._has_had(key)}
        floors = self._copy.index.removals.floors  # the author of a message below them has gone on long ago
        may_come = finished.has_third_copy or not any(floors.covers(key, key) for key in doubted)
        if doubted and may_come and trio.current_time() < since_s + PATIENCE_S:
            return False
        del self._doubted[peer]
        if doubted:
            cause = "retention removed them while this copy and another were apart, before its channels could get them"
            loss = DataLoss(place=f"the queue {self._queue.name}", what=ACCEPTED_MESSAGES, cause=cause, count=None)
            await threads.run_sync(self._on_loss, loss)
        return True
