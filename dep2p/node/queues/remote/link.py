"""The opener's end of a stream of queue frames: requests that wait for answers, and subscriptions that get messages."""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Protocol

from dep2p.base.limits import Limits
from dep2p.base.system.clocks import boot_s
from dep2p.errors import (
    Dep2pError,
    MessageTooLargeError,
    ProtocolError,
    StreamClosedError,
    error_from_wire,
)
from dep2p.host.interface import ByteStream
from dep2p.node.queues.wire_errors import error_of, payload_bytes_max
from dep2p.node.realm.interface import RealmGate
from dep2p.node.realm.links.link import FrameCap, Link
from dep2p.node.realm.links.size_budgets import SizeBudgets
from dep2p.protocols.queues.wire import exclusive as fenced
from dep2p.protocols.queues.wire import frames as wire
from dep2p.protocols.queues.wire.frames import Delivered, DeliveryResult, Settle, Settled
from dep2p.protocols.wire.frame import OVERSIZED, Frame, FrameType, decode_error, oversized_parts

_ERROR: Final = int(FrameType.ERROR)
_REQ_ID_MAX: Final = 0xFFFF_FFFF
_SKIPPED_FRAMES: Final = {
    wire.ANSWER: 0,
    wire.DELIVER: wire.DELIVER_START_BYTES,
    fenced.FENCED_DELIVER: wire.DELIVER_START_BYTES,
}
_TOO_LARGE_DELAYS_S: Final = (1, 2, 4, 8, 16, 32, 60)
"""By attempt. A message that no consumer can take must not use up its broker's budget."""


class Subscriber(Protocol):
    """A subscription, as its link calls it from the connection's reader: nothing here blocks."""

    def deliver(self, messages: list[Delivered]) -> None:
        """Take messages."""
        ...

    def deliver_fenced(self, epoch: int, messages: list[Delivered]) -> None:
        """Take messages of one partition, in an exclusive channel."""
        ...

    def is_holding(self) -> bool:
        """Whether it has messages that it has not settled."""
        ...

    def lease(self, lease: fenced.WireLease) -> None:
        """Take a lease for the consumer of an exclusive channel."""
        ...

    def settled(self, settled: Settled) -> None:
        """Take the answer to results."""
        ...

    def ended(self, error: Dep2pError) -> None:
        """The other side has ended the subscription."""
        ...

    def lost(self, error: Dep2pError) -> None:
        """The link is over."""
        ...


@dataclass(slots=True)
class LinkAnswer:
    """The answer to a request, or the error."""

    type: int = 0
    payload: bytes = b""
    error: Dep2pError | None = None
    """The refusal, or the error that ended the link (StreamClosedError)."""
    retry_after_ms: int = 0


class QueueLink(Link):
    """The opener's end."""

    def __init__(
        self,
        stream: ByteStream,
        gate: RealmGate,
        limits: Limits,
        counters: Counter[str],
        on_ended: Callable[["QueueLink"], None],
        sizes: SizeBudgets,
    ) -> None:
        cap = FrameCap(payload_bytes_max(limits), sizes, _SKIPPED_FRAMES)
        super().__init__(stream, gate, limits, counters, cap=cap)
        self._waiting: dict[int, Callable[[LinkAnswer], None]] = {}
        self._subscribers: dict[int, Subscriber] = {}
        self._received: dict[int, int] = {}
        """The number of messages that each subscription has got."""
        self._next_id = 1
        self._deadlines = b""
        """The payload of a DEADLINES frame, until its messages come."""
        self._on_ended = on_ended
        self.connection.job_holders.append(self._is_holding)

    def _is_holding(self) -> bool:
        return any(each.is_holding() for each in self._subscribers.values())

    @property
    def is_busy(self) -> bool:
        return bool(self._waiting or self._subscribers or super().is_busy)

    def new_id(self) -> int:
        """Return a ``req_id`` that nothing on this link uses."""
        while self._next_id in self._waiting or self._next_id in self._subscribers:
            self._next_id = self._next_id % _REQ_ID_MAX + 1
        found = self._next_id
        self._next_id = found % _REQ_ID_MAX + 1
        return found

    def expect(self, req_id: int, on_answer: Callable[[LinkAnswer], None]) -> None:
        """Call ``on_answer`` once: with the answer, or with the error that ended the link."""
        self.was_used = True
        self._waiting[req_id] = on_answer

    def forget(self, req_id: int) -> None:
        """Drop a request whose caller waits no more; a late answer is ignored."""
        self._waiting.pop(req_id, None)

    def add(self, req_id: int, subscriber: Subscriber) -> None:
        """Route messages with this ``req_id`` to ``subscriber`` from now on."""
        self._subscribers[req_id], self._received[req_id] = subscriber, 0

    def remove(self, req_id: int) -> None:
        """Remove a subscription; later messages of it are ignored."""
        self._subscribers.pop(req_id, None)
        self._received.pop(req_id, None)

    def received(self, req_id: int) -> int | None:
        """Return the number of messages that a subscription has got; None once it is removed."""
        return self._received.get(req_id)

    def put(self, frame: bytes) -> None:
        """Send a frame, however many wait already. Raises StreamClosedError."""
        self.was_used = True
        self.out.put((frame,), len(frame))

    async def send(self, frame: bytes) -> None:
        """Send a frame when there is room. Raises StreamClosedError."""
        await self.out.wait_for_space(len(frame))
        self.put(frame)

    def receive(self, frames: list[Frame]) -> None:
        self.was_used: bool = True
        try:
            for frame in frames:
                if frame.flags == OVERSIZED:
                    self._take_skipped(frame)
                else:
                    self._take(frame)
        except ProtocolError as error:
            self.violate(error)

    def _take(self, frame: Frame) -> None:
        kind, _flags, req_id, payload = frame
        if kind == _ERROR:
            if frame.flags:
                raise ProtocolError(f"an ERROR frame has the unexpected flags 0x{frame.flags:04x}")
            code, text = decode_error(payload)
            self.counters["links_refused_by_peer"] += 1
            error = error_from_wire(code, text)
            # Sent again on a new link, this request would end that link too, and hold up all others for good.
            if isinstance(error, MessageTooLargeError) and (on_answer := self._waiting.pop(req_id, None)):
                on_answer(LinkAnswer(error=error))
            self.end(error, abort=True)
            return
        wire.require_request(frame)
        if kind == wire.DELIVER:
            self._deliver(req_id, None, wire.decode_deliver(payload))
        elif kind == fenced.FENCED_DELIVER:
            self._deliver(req_id, *fenced.decode_fenced_deliver(payload))
        elif kind == wire.DEADLINES:
            self._deadlines = payload
        elif kind == wire.CLOCK:
            self.put(wire.encode_clock(req_id, boot_s()))
        elif kind == fenced.LEASE:
            lease = fenced.decode_lease(payload)
            subscriber = self._subscribers.get(req_id)
            if subscriber is not None:
                subscriber.lease(lease)
        elif kind == wire.SETTLED:
            settled = wire.decode_settled(payload)
            subscriber = self._subscribers.get(req_id)
            if subscriber is not None:
                subscriber.settled(settled)
        elif kind == wire.ENDED:
            code, _, text = wire.decode_refused(payload)
            subscriber = self._subscribers.get(req_id)
            self.remove(req_id)
            if subscriber is not None:
                subscriber.ended(error_of(code, text))
        elif kind in (wire.PUBLISHED, wire.SUBSCRIBED, wire.ANSWER, wire.REFUSED):
            self._answered(kind, req_id, payload)
        else:
            raise ProtocolError(f"queue frame 0x{kind:02x} was sent to a client, which does not accept it")

    def _deliver(self, req_id: int, epoch: int | None, messages: list[Delivered]) -> None:
        messages = self._timed(messages)
        if (subscriber := self._subscribers.get(req_id)) is None:
            self.counters["deliveries_dropped_late"] += len(messages)
            return
        self._received[req_id] += len(messages)
        if epoch is None:
            subscriber.deliver(messages)
        else:
            subscriber.deliver_fenced(epoch, messages)

    def _timed(self, messages: list[Delivered]) -> list[Delivered]:
        payload, self._deadlines = self._deadlines, b""
        return wire.with_deadlines(messages, payload) if payload else messages

    def _take_skipped(self, frame: Frame) -> None:
        """Fail only the answer or the message that is too large. Ending the link would cost an attempt for each message
        that its consumers hold."""
        kind, req_id, (size_bytes, start) = frame.type, frame.req_id, oversized_parts(frame)
        if kind == wire.ANSWER:
            if on_answer := self._waiting.pop(req_id, None):
                on_answer(LinkAnswer(error=MessageTooLargeError(self.size_guard.refusal("the answer", size_bytes))))
            return
        if kind == wire.DELIVER:
            epoch, (whole, large) = 0, wire.decode_skipped_deliver(start)
        else:
            epoch, whole, large = fenced.decode_skipped_fenced_deliver(start)
        whole = self._timed(whole)
        subscriber = self._subscribers.get(req_id)
        if subscriber is None or self.error is not None:
            self.counters["deliveries_dropped_late"] += len(whole) + 1
            return
        self._received[req_id] += len(whole) + 1
        delay_s = _TOO_LARGE_DELAYS_S[min(large.attempts, len(_TOO_LARGE_DELAYS_S)) - 1]
        reason = self.size_guard.refusal("a message", size_bytes)
        results = [DeliveryResult(Settle.REQUEUE, large.partition, large.seq, delay_s * 1_000, reason)]
        if epoch:
            self.put(fenced.encode_fenced_settle(req_id, epoch, 0, results))
            if whole:
                subscriber.deliver_fenced(epoch, whole)
        else:
            self.put(wire.encode_settle(req_id, 0, results))
            if whole:
                subscriber.deliver(whole)

    def _answered(self, kind: int, req_id: int, payload: bytes) -> None:
        answer = LinkAnswer(kind, payload)
        if kind == wire.REFUSED:
            code, answer.retry_after_ms, text = wire.decode_refused(payload)
            answer.error = error_of(code, text)
        on_answer = self._waiting.pop(req_id, None)
        if on_answer is None:
            self.counters["answers_dropped_late"] += 1
        else:
            on_answer(answer)

    def ended(self, error: Dep2pError) -> None:
        self.connection.job_holders.remove(self._is_holding)
        self._on_ended(self)
        waiting, self._waiting = self._waiting, {}
        for on_answer in waiting.values():
            on_answer(LinkAnswer(error=StreamClosedError(f"the link to {self.peer} ended: {error}")))
        subscribers, self._subscribers = self._subscribers, {}
        for subscriber in subscribers.values():
            subscriber.lost(error)

    def peer_half_closed(self) -> None:
        self.end(StreamClosedError("the peer closed the link"))

    def collect_counts(self) -> None:
        pass
