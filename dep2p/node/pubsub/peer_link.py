"""One neighbour of the router, and the two streams: this node only writes its own, and only reads the peer's."""

from collections import Counter, deque
from typing import Final, Protocol

import trio

from dep2p.errors import ErrorCode, StreamClosedError
from dep2p.host.interface import ByteStream
from dep2p.node.pubsub.peers import Neighbours
from dep2p.node.pubsub.send_queue import PeerQueue
from dep2p.node.pubsub.wire_formats import OversizedRpcs, RpcDecoder, Wire, count_refusal
from dep2p.node.realm.links.fairness import Fairness
from dep2p.protocols.fairness.turns import UNITS_ALONE
from dep2p.types import PeerId

INBOUND_PER_PEER_MAX: Final = 2
"""Inbound streams of one peer. A peer that opens more loses its oldest: it may have restarted."""
_WORK_PER_UNIT: Final = 4
"""Work of RPCs in one unit of turns, some 15 µs."""
_NO_RPCS: Final[deque[bytes]] = deque(maxlen=0)
"""A shared stand-in for an empty backlog, which would take 760 bytes."""
QUICK_END_S: Final = 5.0
"""An outbound stream that ends within this many seconds is reopened with backoff."""
QUICK_PAUSE_S: Final = 0.2
QUICK_PAUSE_MAX_S: Final = 30.0


class Neighbour:
    """A peer that the router knows."""

    __slots__ = (
        "awaited_s",
        "flushed_round",
        "inbound",
        "is_early",
        "is_moving",
        "is_overdue",
        "old_stream",
        "opening",
        "opening_on",
        "peer",
        "queue",
        "quick_ends",
        "stream",
    )

    def __init__(self, peer: PeerId, queue: PeerQueue) -> None:
        self.peer: PeerId = peer
        self.queue: PeerQueue = queue
        self.inbound: dict[InboundStream, None] = {}
        self.opening: trio.CancelScope | None = None
        """The scope of the task that opens and writes our stream."""
        self.opening_on: int | None = None
        """The connection that this task uses."""
        self.is_moving: bool = False
        """Our stream goes to another connection of the peer: it is opened again without a pause."""
        self.is_early: bool = False
        """The router already fills the queue, while our first stream is still opening."""
        self.stream: ByteStream | None = None
        self.old_stream: ByteStream | None = None
        """Our stream before its last move. The peer may still read it."""
        self.quick_ends: int = 0
        self.is_overdue: bool = False
        """It has not answered a flush in time, nor since."""
        self.flushed_round: int = 0
        """It knows the subscriptions that were open when this round of `Flushes.with_all` began."""
        self.awaited_s: float = 0.0
        """How long cancelled flushes have waited since its last answer."""

    def reset_old_stream(self) -> None:
        """Give up the unread rest of `old_stream`."""
        stream, self.old_stream = self.old_stream, None
        if stream is not None:
            stream.reset()

    @property
    def reopen_pause_s(self) -> float:
        """Seconds before our stream is opened again; it grows while the stream ends at once."""
        if not self.quick_ends:
            return 0.0
        return float(min(QUICK_PAUSE_S * 2.0 ** min(self.quick_ends, 16), QUICK_PAUSE_MAX_S))


class OutboundReader:
    """Reads our own stream, on which only a last word can come. Its end is the stream's end."""

    __slots__ = ("_counters", "_decoder", "_known", "_stream", "_wire")

    def __init__(self, known: Neighbour, stream: ByteStream, wire: Wire, counters: Counter[str]) -> None:
        self._known = known
        self._stream = stream
        self._wire = wire
        self._counters = counters
        self._decoder: RpcDecoder | None = None

    def start(self) -> None:
        """Begin to receive."""
        self._stream.set_receiver(self._on_data, self._on_end)

    def _on_data(self, data: bytes | memoryview) -> None:
        decoder = self._decoder = self._decoder or self._wire.decoder()
        if decoder.error is not None:
            return
        payloads = decoder.feed(data)
        if decoder.refusal is not None:
            count_refusal(self._counters, decoder.refusal)
            self._stream.reset()
        elif payloads or decoder.error is not None:
            self._counters["streams_reset_unexpected_data"] += 1
            self._stream.reset()

    def _on_end(self, error: BaseException | None) -> None:
        known, stream = self._known, self._stream
        # libp2p's nodes close the half that they do not use: there only an error is the end.
        if error is not None or self._wire.half_close_ends:
            stream.reset()
        if known.stream is stream and known.opening is not None and stream.is_write_closed:
            known.opening.cancel()


class ReceiveRpc(Protocol):
    """Takes one RPC of a peer; ``is_old``: on a stream that another one has replaced. Returns its cost; see
    `Rpc.work`."""

    def __call__(self, peer: PeerId, payload: bytes, *, is_old: bool) -> int: ...


class ReceiveSeries(Protocol):
    """Takes the first RPCs out of ``payloads``, at least one. Returns their cost."""

    def __call__(self, peer: PeerId, payloads: deque[bytes], *, is_old: bool) -> int: ...


class InboundOwner(Protocol):
    """The pub/sub that an inbound stream belongs to, as the stream uses it."""

    neighbours: Neighbours
    wire: Wire
    counters: Counter[str]
    is_held: bool
    """Whether no more RPCs are taken for now."""
    held_peers: dict[PeerId, None]
    """Peers of which no more RPCs are taken for now."""
    fairness: Fairness

    def line_of(self, peer: PeerId) -> PeerId:
        """Return the member in whose line the peer waits for its turn."""
        ...

    def receive(self, peer: PeerId, payload: bytes, *, is_old: bool) -> int:
        """Take one RPC; return its cost, see `Rpc.work`."""
        ...

    def receive_series(self, peer: PeerId, payloads: deque[bytes], *, is_old: bool) -> int:
        """See :class:`ReceiveSeries`."""
        ...

    def received_all(self) -> None:
        """Act on the end of a read: no more RPCs were in it."""
        ...

    def malformed(self, peer: PeerId, detail: str, /) -> None: ...

    def oversized(self, peer: PeerId, /) -> OversizedRpcs: ...

    def inbound_ended(self, stream: "InboundStream") -> None: ...


class InboundStream:
    """A peer's stream to us. Bytes are pushed in. Those that the owner cannot take yet wait here, and hold back the
    peer.

    An RPC is paid for when it has been decoded: its size says little of its cost. A peer whose last RPC is more than
    its share of this moment waits for its turn before the next one.
    """

    __slots__ = (
        "_backlog",
        "_decoder",
        "_is_in_line",
        "_is_over",
        "_is_paused",
        "_line",
        "_owed",
        "_owner",
        "is_replaced",
        "peer",
        "stream",
    )

    def __init__(self, owner: InboundOwner, stream: ByteStream) -> None:
        self._owner = owner
        self.stream: ByteStream = stream
        self.peer: PeerId = stream.connection.peer
        self._decoder: RpcDecoder = owner.wire.decoder(owner.oversized(self.peer))
        self._backlog: deque[bytes] = _NO_RPCS
        self._is_paused = False
        self._is_over = False
        self._is_in_line = False
        self._line: PeerId = owner.line_of(self.peer)
        self._owed = 0
        """RPC work that has not been charged to a turn or share yet."""
        self.is_replaced: bool = False
        """The peer has opened another one since. What it says here about itself is of before."""

    def start(self) -> None:
        """Begin to receive."""
        self.stream.set_receiver(self._on_data, self._on_end)

    @property
    def waiting_items(self) -> int:
        """The number of RPCs that wait until the owner takes more."""
        return len(self._backlog)

    def _on_data(self, data: bytes | memoryview) -> None:
        if self._is_over:
            return
        owner = self._owner
        if not owner.neighbours.is_admitted(self.stream.connection):
            self.refuse()
            return
        if self._backlog is _NO_RPCS:
            self._backlog = deque()
        self._backlog.extend(self._decoder.feed(data))
        self.process()

    def process(self) -> None:
        """Hand over waiting RPCs, as long as the owner takes them and the peer has its share."""
        if self._is_in_line:
            return
        owner, backlog = self._owner, self._backlog
        if not backlog:
            self._end_batch()
            return
        spent_units, fairness = 0, owner.fairness
        if self._owed < _WORK_PER_UNIT or owner.is_held or owner.held_peers:  # otherwise `admits` notes it
            fairness.note(self._line)  # also for little: the node is shared then
        # A series has its signatures checked at once. While members use the node, those of strangers wait in line.
        takes_series = owner.wire.series_codec is not None and len(backlog) > 1 and not fairness.is_shared(self._line)
        is_admitted, connection, held_peers = owner.neighbours.is_admitted, self.stream.connection, owner.held_peers
        while backlog and not owner.is_held and not self._is_over and self.peer not in held_peers:
            if not is_admitted(connection):
                self.refuse()
                break
            units = self._owed // _WORK_PER_UNIT
            if units:
                if spent_units > UNITS_ALONE or not fairness.admits(self._line, units):
                    self._wait_for_turn(fairness)
                    break
                spent_units += units
                self._owed -= units * _WORK_PER_UNIT
            if takes_series:
                self._owed += owner.receive_series(self.peer, backlog, is_old=self.is_replaced)
            else:
                self._owed += owner.receive(self.peer, backlog.popleft(), is_old=self.is_replaced)
        self._end_batch()

    def take_turn(self, units: int) -> bool:
        """See :class:`dep2p.node.realm.links.fairness.TurnTaker`."""
        self._is_in_line = True
        self._owed -= units * _WORK_PER_UNIT
        while self._owed <= 0 and self._may_take():
            self._owed += self._owner.receive(self.peer, self._backlog.popleft(), is_old=self.is_replaced)
        self._owed = max(0, self._owed)
        self._is_in_line = has_more = self._may_take()
        self._end_batch()
        return has_more

    def _wait_for_turn(self, fairness: Fairness) -> None:
        self._owner.counters["rpc_turns_waited"] += 1
        self._is_in_line = True
        fairness.add(self._line, self)

    def _may_take(self) -> bool:
        owner = self._owner
        if not self._backlog or owner.is_held or self._is_over or self.peer in owner.held_peers:
            return False
        if not owner.neighbours.is_admitted(self.stream.connection):
            self.refuse()
            return False
        return True

    def _end_batch(self) -> None:
        owner, peer = self._owner, self.peer
        owner.received_all()
        if self._is_over:
            return
        if self._backlog or owner.is_held or peer in owner.held_peers:
            if not self._is_paused:
                self._is_paused = True
                self.stream.pause_receiving()
            return
        self._backlog, decoder = _NO_RPCS, self._decoder
        if decoder.error is not None:
            owner.malformed(peer, str(decoder.error))
            self.reset()
        elif decoder.refusal is not None:
            count_refusal(owner.counters, decoder.refusal)
            self.reset()
        elif self._is_paused:
            self._is_paused = False
            self.stream.resume_receiving()

    def refuse(self) -> None:
        """End the stream of a peer that may not talk here at this moment, and say so."""
        self._owner.counters["streams_refused_not_member"] += 1
        self._say_and_reset(ErrorCode.NOT_MEMBER, "not a verified member of this realm")

    def _say_and_reset(self, code: ErrorCode, text: str) -> None:
        words = self._owner.wire.refuse(code, text)
        if words and not self._is_over:
            try:
                self.stream.write_nowait(words)
            except StreamClosedError:
                words = b""
        self._end(reset=not words)

    def reset(self) -> None:
        """Reset the stream. Idempotent."""
        self._end(reset=True)

    def _end(self, *, reset: bool) -> None:
        if self._is_over:
            return
        self._is_over = True
        self._backlog.clear()
        if reset:
            self.stream.reset()
        self._owner.inbound_ended(self)

    def _on_end(self, _error: BaseException | None) -> None:
        if self._backlog and not self._is_over:
            self._owner.counters["rpcs_dropped_stream_ended"] += len(self._backlog)
        self._end(reset=True)
