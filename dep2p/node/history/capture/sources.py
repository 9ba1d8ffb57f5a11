"""How readers and repair talk to the copies of a capture: parallel requests, whole pages, and differences of clocks."""

from bisect import bisect_right
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, NamedTuple, Protocol, Self

import trio
from msgspec import Struct
from msgspec.structs import replace

from dep2p.base.system.clocks import boot_s
from dep2p.errors import Dep2pError, ProtocolError
from dep2p.gossipsub.rpc import RpcMessage
from dep2p.protocols.capture.wire import (
    LISTED_MAX,
    Capture,
    CaptureRequest,
    FindOvertaken,
    FoundSeqs,
    Page,
    ReadLog,
    timed,
)
from dep2p.types import PeerId

_OTHERS_WAIT_S: Final = 2.0
PATIENCE_S: Final = 60.0
"""How long a reader or an exclusive channel waits for an unreachable member that may have a missing message."""
SAME_CLOCK_US: Final = 2_000_000
_MESSAGE_BYTES_MAX: Final = 64 << 20


class CaptureSource(NamedTuple):
    """A capturing queue of a member."""

    peer: PeerId
    capture: Capture


class CopyClock(NamedTuple):
    """How far a capturing member's clock is ahead of this node's."""

    lead_us: int = 0
    read_us: int = 0
    """The time that the member's clock showed when it was measured."""
    read_at_s: float = 0.0

    @classmethod
    def read(cls, asked_us: int, theirs_us: int, answered_us: int) -> Self:
        """Measure the difference from the time in a reply and this node's times before and after the request."""
        if asked_us - SAME_CLOCK_US <= theirs_us <= answered_us:
            return cls()
        return cls(theirs_us - answered_us, theirs_us, trio.current_time())

    def local_us(self, stored_us: int) -> int:
        """Convert a timestamp of the capturing member to this node's clock.

        If the member's clock is behind, a timestamp in its future is returned unchanged: it dates from before that
        clock was set back.
        """
        if self.lead_us < 0 and stored_us - self.read_us > (trio.current_time() - self.read_at_s) * 1e6 + SAME_CLOCK_US:
            return stored_us
        return stored_us - self.lead_us

    def kept_us(self, stored_us: int) -> int:
        """Return the timestamp to store with a message fetched from the member. It is converted only if the clocks
        disagree."""
        return max(1, stored_us if abs(self.lead_us) <= SAME_CLOCK_US else self.local_us(stored_us))


class Sources(Protocol):
    """The interface through which readers of history and repair find a realm's captures and send them requests."""

    def covering(self, topic: str) -> list[CaptureSource]:
        """Return the captures that include a topic or pattern."""
        ...

    def repairing(self, capture: Capture) -> list[PeerId]:
        """Return the members, also this node, that have the same capture and repair each other."""
        ...

    def is_lapsed(self, peer: PeerId) -> bool:
        """Return whether a member's certificate has expired, and may be renewed."""
        ...

    def not_captured(self, topic: str) -> Dep2pError:
        """Return the error for a topic or pattern that no capture includes."""
        ...

    async def look_up(self, topic: str, /) -> None: ...

    async def learn_authors(self, authors: Sequence[PeerId]) -> bool: ...

    def may_have_published(self, message: RpcMessage, stored_s: float, copy: PeerId) -> bool: ...

    def was_certified(self, message: RpcMessage, stored_s: float) -> bool: ...

    def is_connected(self, source: CaptureSource) -> bool: ...

    async def ask[S: Struct](self, source: CaptureSource, request: CaptureRequest, reply: type[S]) -> S:
        """Send a request to a capturing member, and return its answer as the type ``reply``. Raises Dep2pError."""
        ...


async def ask_all[SourceT, T](
    sources: Sequence[SourceT], ask: Callable[[SourceT], Awaitable[T]]
) -> tuple[dict[SourceT, T], list[Dep2pError]]:
    """Ask all sources concurrently, and return the replies and the errors. After the first reply, the others get only a
    short timeout."""
    replies: dict[SourceT, T] = {}
    errors: list[Dep2pError] = []
    began_s = trio.current_time()

    async def one(source: SourceT) -> None:
        try:
            replies[source] = await ask(source)
        except Dep2pError as error:
            errors.append(error)
        else:
            scope, now = nursery.cancel_scope, trio.current_time()
            scope.deadline = min(scope.deadline, now + max(_OTHERS_WAIT_S, now - began_s))

    async with trio.open_nursery() as nursery:
        for source in sources:
            nursery.start_soon(one, source)
    return replies, errors


async def read_page(sources: Sources, source: CaptureSource, request: ReadLog) -> Page:
    """Read a page of history. Its rows with deadlines are `TimedRow`. Raises Dep2pError."""
    asked_s, page = boot_s(), await _whole_page(sources, source, request)
    if not (left_ms := page.left_ms):
        return page
    rows = [timed(row, asked_s + left_ms[row[0]] / 1_000) if row[0] in left_ms else row for row in page.rows]
    return replace(page, rows=rows)


async def _whole_page(sources: Sources, source: CaptureSource, request: ReadLog) -> Page:
    """Read a page, and reassemble a large message that comes in parts."""
    page = first = await sources.ask(source, request, Page)
    data = b""
    while page.is_partial:
        if len(page.rows) != 1 or not page.rows[0][3] or len(data) > _MESSAGE_BYTES_MAX:
            raise ProtocolError("a part of a large message is malformed")
        seq, data = page.rows[0][0], data + page.rows[0][3]
        rest = replace(request, after=page.after, offset=len(data), last_until=0, wait_s=0.0, only=[seq])
        page = await sources.ask(source, rest, Page)
        if not page.rows or page.rows[0][0] != seq:
            raise ProtocolError("a large message was removed from the log while it was being read")
        if not page.is_partial:
            _, stored_us, envelope, end = page.rows[0]
            return replace(first, rows=[(seq, stored_us, envelope, data + end)], after=seq, is_partial=False)
    return page


async def find_offsets(
    sources: Sources, source: CaptureSource, topic: str, stream: bytes, first: int, last: int
) -> FoundSeqs:
    """Ask a copy where it has a stream's messages with the seqnos ``first`` to ``last``. Raises Dep2pError."""
    by = (0, stream, last + 1)  # a next message at the very start of the log would have overtaken them all
    return await sources.ask(source, FindOvertaken(capture=source.capture, topic=topic, by=by, start=first), FoundSeqs)


async def read_listed(sources: Sources, source: CaptureSource, request: ReadLog, seqs: list[int]) -> tuple[Page, int]:
    """Read one page of the messages at the offsets ``seqs``. Return it, and how many leading offsets need not be
    requested again."""
    only = seqs[:LISTED_MAX]
    del only[next((at for at in range(1, len(only)) if only[at] <= only[at - 1]), len(only)) :]
    page = await read_page(sources, source, replace(request, only=only))
    return page, max(1, bisect_right(only, page.after))
