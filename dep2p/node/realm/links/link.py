"""A pooled stream that speaks frames, and the pool: one link per (peer, protocol), opened by the side that asks.

Links go one way (docs/design/messaging.md): the opener sends requests and notifies, the other side
only answers. So a side that pauses receiving never holds up the answers to its own requests.
"""

import copy
import logging
import math
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

import trio

from dep2p.base.limits import Limits
from dep2p.errors import (
    Dep2pError,
    ErrorCode,
    NotMemberError,
    ProtocolError,
    RequestTimeoutError,
    StreamClosedError,
)
from dep2p.host.interface import ByteStream, Connection
from dep2p.node.realm.idle_connections import CIRCUITS_KEPT_MAX
from dep2p.node.realm.interface import RealmGate
from dep2p.node.realm.links.fairness import Fairness
from dep2p.node.realm.links.loss import named_loss
from dep2p.node.realm.links.opening import open_member_stream
from dep2p.node.realm.links.size_budgets import SizeBudgets
from dep2p.node.realm.links.writer import LinkOutput
from dep2p.protocols.messaging.notify import NOTIFIES_BYTES_MAX, notifies_in
from dep2p.protocols.wire.frame import Frame, FrameDecoder, FrameType, Skipping, encode_error
from dep2p.protocols.wire.oversized import STRICT, SizeGuard
from dep2p.types import PeerId

logger: logging.Logger = logging.getLogger("dep2p.links")

_PAUSED_BY_OUTPUT: Final = 1
PAUSED_BY_INBOX: Final = 2
_SLOW_CONNECT_S: Final = 10.0
_LEAVE_CHECK_S: Final = 0.1
_QUIET_S: Final = 10.0
_PAUSED_BY_TURN: Final = 4
NOTIFY_TYPES: Final = frozenset({int(FrameType.NOTIFY), int(FrameType.NOTIFIES)})
_UNITS_PER_FRAME: Final = 4
"""The cost of a frame in a member's turn, where a notification costs 1."""
_UNITS_SHIFT: Final = 12
"""Each 4 KiB of a frame costs one more unit."""


def _units_of(frame: Frame) -> int:
    return (notifies_in(frame) if frame[0] in NOTIFY_TYPES else _UNITS_PER_FRAME) + (len(frame[3]) >> _UNITS_SHIFT)


class FrameCap(NamedTuple):
    """The largest payload that a link takes, and what becomes of a larger one."""

    bytes_max: int
    budgets: SizeBudgets | None = None
    """Set if the cap follows the node's size limit, which a member can exceed in good faith."""
    skipped: Mapping[int, int] = {}
    """The frames that fail alone within the budget, as in `Skipping.start_bytes`. Any other ends the link."""


class Link(ABC):
    """One end of a pooled stream: a frame decoder fed by pushed bytes, and a coalescing output.

    `run` is its writer; the link is over when that returns. The two ends differ in what they do with frames.
    """

    # With more than 30 attributes outside of slots, each link would get a dict of 1.5 KB.
    __slots__ = (
        "_abort",
        "_decoder",
        "_fairness",
        "_is_half_closing",
        "_is_in_line",
        "_moved",
        "_parts",
        "_paused",
        "_quiet_at",
        "_waiting_frames",
        "_writing",
        "connection",
        "counters",
        "error",
        "gate",
        "limits",
        "out",
        "peer",
        "size_guard",
        "stream",
        "was_used",
    )

    def __init__(
        self,
        stream: ByteStream,
        gate: RealmGate,
        limits: Limits,
        counters: Counter[str],
        *,
        cap: FrameCap,
        fairness: Fairness | None = None,
    ) -> None:
        """``fairness``: gives the peer its turns among others; without it all that comes is taken at once."""
        self.stream: ByteStream = stream
        self._fairness = fairness
        self._waiting_frames: list[Frame] = []
        """Frames that wait for their member's turn; the link receives nothing meanwhile."""
        self._is_in_line = False
        self._is_half_closing = False
        self.connection: Connection = stream.connection
        self.peer: PeerId = stream.connection.peer
        self.gate: RealmGate = gate
        self.limits: Limits = limits
        self.counters: Counter[str] = counters
        self.out: LinkOutput = LinkOutput(stream, limits, self._output_low)
        self.was_used: bool = True
        """Whether the link was used since the last idle check, which clears it: no clock is read per frame."""
        self.error: Dep2pError | None = None
        """Why the link is over; None while it lives."""
        guard = (
            STRICT if cap.budgets is None else cap.budgets.guard(self.peer, gate.rights.own, limits.message_bytes_max)
        )
        self.size_guard: SizeGuard = guard
        self._decoder = FrameDecoder(
            cap.bytes_max,
            notifies_bytes_max=NOTIFIES_BYTES_MAX,
            size_advice=guard.advice,
            skipping=Skipping(cap.skipped, guard.may_skip),
        )
        self._parts = 0
        """Reads that completed no frame."""
        self._moved, self._quiet_at = (0, 0, 0), -math.inf
        self._paused = 0
        self._abort = False
        self._writing = trio.CancelScope()

    # For the two kinds of ends

    @abstractmethod
    def receive(self, frames: list[Frame]) -> None:
        """Take a batch of frames. May call `violate`."""

    @abstractmethod
    def ended(self, error: Dep2pError) -> None:
        """Wake every caller that waits: the link is over. Called once."""

    @abstractmethod
    def peer_half_closed(self) -> None:
        """Act on the peer's half-close: it sends nothing more."""

    @property
    def level(self) -> int:
        """The wire level of the other end."""
        return self.gate.level(self.connection)

    @property
    def is_busy(self) -> bool:
        """Whether frames wait to be sent or answered."""
        return bool(self.out.items or self.out.waiting_bytes or self.stream.unsent_bytes)

    def quiet_at(self, now: float) -> float:
        """Return from when the link counts as quiet, unless a large frame arrives or leaves until the next call.

        A request for stored data does not time out before: it or its answer may be that frame, or wait behind it, and
        asking again would send the same bytes over a thin link for ever.
        """
        stream = self.stream
        moved = self._parts, stream.granted_bytes >> _UNITS_SHIFT, stream.sent_bytes if stream.unsent_bytes else 0
        if moved != self._moved:
            self._moved, self._quiet_at = moved, now + _QUIET_S
        return self._quiet_at

    def is_receiving(self, now: float) -> bool:
        """Whether part of a frame has arrived, and the link is not quiet."""
        return self._decoder.buffered_bytes > 0 and now < self.quiet_at(now)

    @abstractmethod
    def collect_counts(self) -> None:
        """Move the core's counts into the common counters."""

    # Receiving

    def start(self) -> None:
        """Begin to receive."""
        self.stream.set_receiver(self._on_data, self._on_end)

    def _on_data(self, data: bytes | memoryview) -> None:
        if self.error is not None:
            return
        if not self.gate.is_verified(self.connection):
            self.lose_membership()
            return
        decoder = self._decoder
        frames = decoder.feed(data)
        if not frames:
            self._parts += 1
        if decoder.skipped_frames:
            self.counters["frames_skipped_extension"] += decoder.skipped_frames
            decoder.skipped_frames = 0
        fairness = self._fairness
        if (
            frames
            and fairness is not None
            and (self._waiting_frames or not fairness.admits(self.peer, _units_of(frames[0]) * len(frames)))
        ):
            self._wait_for_turn(fairness, frames)
        else:
            self._take_frames(frames)

    def _take_frames(self, frames: list[Frame]) -> None:
        """Process frames. After the last one, handle the error or end that the decoder found after them."""
        try:
            if frames:
                self.receive(frames)
        except Exception:  # a bug here must not stop the connection's reader
            logger.exception("a link to %s failed", self.peer)
            self.counters["links_failed_internally"] += 1
            self.end(StreamClosedError("an internal error ended the link"), abort=True)
            return
        if frames and self._waiting_frames:
            return
        if self._decoder.error is not None:
            self.violate(self._decoder.error, self._decoder.error_req_id)
        elif self.out.waiting_bytes and self.out.is_over_bounds:
            # The peer does not read our answers, so stop reading its requests until it does.
            self.pause(_PAUSED_BY_OUTPUT)

    def _wait_for_turn(self, fairness: Fairness, frames: list[Frame]) -> None:
        """The peer has used its share, so hold the remaining frames and stop reading until its next turn."""
        if not self._waiting_frames:
            self.counters["links_waited_for_turn"] += 1
        self._waiting_frames.extend(frames)
        self.pause(_PAUSED_BY_TURN)
        self.want_turn(fairness)

    def want_turn(self, fairness: Fairness) -> None:
        """Stand in the peer's line, unless the link stands there."""
        if not self._is_in_line:
            self._is_in_line = True
            fairness.add(self.peer, self)

    def take_turn(self, units: int) -> bool:
        """See `TurnTaker`."""
        self._is_in_line = True  # provisional: resuming may deliver more frames at once
        self._is_in_line = has_more = self.work_for(units)
        return has_more

    def work_for(self, units: int) -> bool:
        """Take frames that wait; whether there is more to do now."""
        waiting = self._waiting_frames
        if not waiting or self._paused != _PAUSED_BY_TURN:
            return False  # `resume` processes the waiting frames
        if units <= 0:
            return True
        count = 0
        while count < len(waiting) and units > 0:
            units -= _units_of(waiting[count])
            count += 1
        frames = waiting[:count]
        del waiting[:count]
        self._take_frames(frames)
        if self.error is not None:
            return False
        if waiting:
            return self._paused == _PAUSED_BY_TURN
        self.resume(_PAUSED_BY_TURN)
        if waiting:
            return self._paused == _PAUSED_BY_TURN
        if self._is_half_closing and self.error is None:
            self.peer_half_closed()
        return False

    def _on_end(self, error: BaseException | None) -> None:
        if error is not None:
            self.end(StreamClosedError(str(error)), abort=True)
        elif self._waiting_frames:
            self._is_half_closing = True
        elif self.error is None:
            self.peer_half_closed()

    def pause(self, reason: int) -> None:
        """Stop receiving for this reason."""
        if not self._paused:
            self.stream.pause_receiving()
            self.counters["links_paused"] += 1
        self._paused |= reason

    def resume(self, reason: int) -> None:
        """This reason is over; receiving goes on when it was the last one."""
        if self._paused & reason:
            self._paused &= ~reason
            if self.error is not None:
                return
            if not self._paused:
                self.stream.resume_receiving()
            elif self._fairness is not None and self._waiting_frames:
                self.want_turn(self._fairness)

    def _output_low(self) -> None:
        if self._paused & _PAUSED_BY_OUTPUT:
            self.resume(_PAUSED_BY_OUTPUT)

    # Ending

    def violate(self, error: ProtocolError, req_id: int = 0) -> None:
        """End the link and tell the peer: it broke the protocol."""
        if self.error is not None:
            return
        self.counters[f"links_refused_{error.code.name.lower()}"] += 1
        logger.info("closing a link to %s: %s", self.peer, error)
        if req_id:
            self._last_word(error.code, str(error), req_id)
        # The error concerns the whole link, so that the peer opens a new one.
        self._last_word(error.code, str(error))
        self.end(error)

    def lose_membership(self) -> None:
        """End the link and tell the peer: it is not a verified member at this moment."""
        if self.error is None:
            self.counters["links_refused_not_member"] += 1
            self._last_word(ErrorCode.NOT_MEMBER, "not a verified member of this realm")
            removal = self.gate.rights.removal(self.peer)
            self.end(NotMemberError(removal or f"{self.peer} is not a verified member of this realm"))

    def _last_word(self, code: ErrorCode, text: str, req_id: int = 0) -> None:
        if self.error is None:
            frame = encode_error(code, text, req_id=req_id, text_bytes_max=self.limits.error_text_bytes_max)
            self.out.put((frame,), len(frame))

    def end(self, error: Dep2pError, *, abort: bool = False) -> None:
        """End the link. Waiting frames are still sent unless ``abort``, for ``Limits.close_timeout_s``. Idempotent."""
        if self.error is not None:
            return
        self.error = error = named_loss(error, self.connection, self.gate)
        self._waiting_frames.clear()
        self._abort = abort
        if abort:
            self.out.discard()
            self._writing.cancel()
        else:
            # A peer that reads nothing must not make us keep frames for it.
            self._writing.deadline = trio.current_time() + self.limits.close_timeout_s
        self.out.close(StreamClosedError(str(error)))
        self.ended(error)

    async def flush(self) -> None:
        """Wait until all frames have gone to the transport, or the link is over."""
        try:
            while self.error is None and (self.out.items or self.stream.unsent_bytes):
                await self.stream.drain()
                await trio.lowlevel.checkpoint()
        except StreamClosedError:
            self.end(StreamClosedError("the stream was closed"), abort=True)

    async def run(self) -> None:
        """Write until the link is over, then close the stream. Never raises for what the peer does."""
        try:
            with self._writing:
                await self.out.run()
            if self._writing.cancelled_caught:
                self._abort = True
                self.out.discard()
        except StreamClosedError as error:
            self.end(error, abort=True)
        except Exception:  # a frame that could not be written ends this link, and no other
            logger.exception("writing to a link to %s failed", self.peer)
            self.counters["links_failed_internally"] += 1
            self.end(StreamClosedError("an internal error ended the link"), abort=True)
        finally:
            self.end(StreamClosedError("this side is closing"), abort=True)
            if self._abort:
                self.stream.reset()
            else:
                with trio.move_on_after(self.limits.close_timeout_s, shield=True) as scope:
                    await self._close_stream()
                if scope.cancelled_caught:
                    self.stream.reset()

    async def _close_stream(self) -> None:
        try:
            await self.stream.drain()
            await self.stream.close()
        except StreamClosedError:
            self.stream.reset()


class _Opening[L: Link]:
    """An attempt that several callers may wait for."""

    def __init__(self) -> None:
        self.done = trio.Event()
        self.scope = trio.CancelScope()
        self.waiting = 0
        self.link: L | None = None
        self.error: Dep2pError | None = None


class LinkPool[L: Link]:
    """Outbound links of one protocol, one per peer: opened when asked for, reopened when they died."""

    def __init__(
        self,
        gate: RealmGate,
        protocol: str,
        limits: Limits,
        counters: Counter[str],
        make: Callable[[ByteStream], L],
    ) -> None:
        self._gate = gate
        self._protocol = protocol
        self._limits = limits
        self._counters = counters
        self._make = make
        self._links: dict[PeerId, L] = {}
        self._running: dict[L, None] = {}
        self._opening: dict[PeerId, _Opening[L]] = {}
        self._nursery: trio.Nursery | None = None

    def serve_in(self, nursery: trio.Nursery | None) -> None:
        """Set the nursery of links and attempts to open them; with None no link is opened any more."""
        self._nursery = nursery

    @property
    def links(self) -> dict[PeerId, L]:
        """The live links, by peer."""
        return self._links

    def running(self) -> list[L]:
        """Return `links`, and those that finish their work on a connection that is superseded."""
        return [link for link in self._running if link.error is None]

    def ready(self, peer: PeerId) -> L | None:
        """Return the peer's link if there is one and the peer is verified on its connection at this moment."""
        link = self._links.get(peer)
        if link is None or link.error is not None:
            return None
        if not self._gate.is_verified(link.connection):
            link.lose_membership()
            return None
        if link.connection.is_superseded:
            connection = self._gate.verified_connection(peer)
            if connection is not None and connection.id != link.connection.id:
                self._leave(link)
                return None
        return link

    def follow(self, connection: Connection) -> None:
        """Leave a superseded connection to the same peer now, since an idle link would keep that one open."""
        self.ready(connection.peer)

    def default_timeout_s(self, peer: PeerId) -> float:
        """Return the timeout of a call that names none. Behind a slow link, connecting alone could use it up."""
        limits = self._limits
        extra_s = 0.0 if peer in self._links else self._gate.dial_timeout_s - limits.dial_timeout_s
        return limits.request_timeout_s + (extra_s if extra_s > _SLOW_CONNECT_S else 0.0)

    def _leave(self, link: L) -> None:
        """Send new calls to a newer connection. Calls in progress finish on this one, unless it closes."""
        self._counters["links_moved"] += 1
        self.forget(link)
        if self._nursery is not None:
            self._nursery.start_soon(self._end_when_idle, link)

    async def _end_when_idle(self, link: L) -> None:
        while link.error is None and link.is_busy:  # noqa: ASYNC110  (rare: the peer has two connections)
            await trio.sleep(_LEAVE_CHECK_S)
        link.end(StreamClosedError("the peer has a newer connection"))

    async def get(self, peer: PeerId, deadline: float) -> L:
        """Return the peer's link, opened when needed; ``deadline`` in trio time.

        Raises PeerNotFoundError, NotMemberError, ProtocolNotSupportedError, StreamClosedError, RequestTimeoutError.
        """
        link = self.ready(peer)
        if link is not None:
            return link
        if self._nursery is None:
            raise StreamClosedError("messaging is not running")
        opening = self._opening.get(peer)
        if opening is None:
            opening = self._opening[peer] = _Opening()
            self._nursery.start_soon(self._open, peer, opening)
        opening.waiting += 1
        try:
            with trio.move_on_at(deadline):
                await opening.done.wait()
        finally:
            opening.waiting -= 1
            if not opening.waiting and not opening.done.is_set():
                opening.scope.cancel()
                self._opening.pop(peer, None)
        if opening.link is not None:
            return opening.link
        if opening.error is not None:
            raise copy.copy(opening.error)  # one instance per caller: each gets its own traceback
        raise RequestTimeoutError(f"no link to {peer} within the deadline")

    async def _open(self, peer: PeerId, opening: _Opening[L]) -> None:
        link: L | None = None
        try:
            with opening.scope:
                stream = await open_member_stream(self._gate, peer, self._protocol, self._limits)
                link = opening.link = self._links[peer] = self._make(stream)
        except Dep2pError as error:
            opening.error = error
        except Exception:  # any error of a transport: its callers get it, and other attempts go on
            logger.exception("opening a link to %s failed", peer)
            opening.error = StreamClosedError("opening the link failed with an internal error")
        finally:
            if self._opening.get(peer) is opening:
                del self._opening[peer]
            if link is None and opening.error is None:
                opening.error = StreamClosedError("opening the link was abandoned")
            opening.done.set()
        if link is None:
            self._counters["links_open_failed"] += 1
            return
        self._counters["links_opened"] += 1
        if link.connection.circuit is not None:
            self._limit_circuits()
        link.start()
        self._running[link] = None
        try:
            await link.run()
        finally:
            del self._running[link]
            self.forget(link)

    def forget(self, link: L) -> None:
        """Forget a link that is over: the next call opens another."""
        if self._links.get(link.peer) is link:
            del self._links[link.peer]

    def close_idle(self) -> None:
        """End the links that were not used since the last check."""
        for link in list(self._links.values()):
            if link.was_used or link.is_busy:
                link.was_used = False
            else:
                self._end_idle(link)

    def _limit_circuits(self) -> None:
        """End the oldest idle links through relays, whose streams would keep too many circuits open."""
        relayed = [link for link in self._links.values() if link.connection.circuit is not None]
        for link in relayed[:-CIRCUITS_KEPT_MAX]:
            if not link.is_busy:
                self._end_idle(link)

    def _end_idle(self, link: L) -> None:
        self._counters["links_closed_idle"] += 1
        self.forget(link)
        link.end(StreamClosedError("the link was idle"))
