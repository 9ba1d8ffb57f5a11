"""What `test_fuzz_yamux.py` shares with other tests."""

from collections.abc import Iterator

from dep2p.errors import ProtocolError
from dep2p.host.yamux.session import YamuxCore
from dep2p.host.yamux.stream_state import RECEIVE_WINDOW_MAX_BYTES, StreamState

STREAMS_MAX = 8
BACKLOG_MAX = 4


class Side:
    """A session under attack, with an app that reads some streams, is pushed others, and forgets the rest."""

    def __init__(self, is_initiator: bool) -> None:
        self.core: YamuxCore[StreamState] = YamuxCore(
            self, StreamState, is_initiator=is_initiator, streams_max=STREAMS_MAX, accept_backlog_max=BACKLOG_MAX
        )
        self.told: list[object] = []
        self.accepted: list[StreamState] = []
        self.received: dict[int, bytearray] = {}
        self.error: str | None = None
        for _ in range(3):
            self.core.open_stream().enqueue(b"hello")

    def on_output(self) -> None: ...

    def on_inbound_stream(self) -> None:
        if len(self.accepted) < 5:
            stream = self.core.accept_stream()
            if stream is not None:
                self.accepted.append(stream)
                kind = stream.id // 2 % 3
                if kind == 0:
                    got = self.received.setdefault(stream.id, bytearray())
                    stream.set_receiver(got.extend, self.told.append)
                elif kind == 1:
                    stream.set_receiver(lambda _data: stream.reset_state("enough"), self.told.append)

    def on_acknowledged(self) -> None: ...

    def on_pong(self, value: int) -> None:
        self.told.append(value)

    def on_go_away(self, code: int) -> None:
        self.told.append(code)

    def on_stuck(self, reason: str) -> None:
        self.told.append(reason)

    @property
    def rtt_s_min(self) -> float:
        return 1.0  # windows grow

    def now_s(self) -> float:
        return 0.0

    def attack(self, wire: bytes, steps: Iterator[int]) -> None:
        view = memoryview(wire)
        try:
            while view:
                step = next(steps)
                self.core.receive(view[:step])
                view = view[step:]
        except ProtocolError as error:
            self.error = str(error)

    def outcome(self) -> object:
        """Everything that can be seen from outside."""
        buffer = memoryview(bytearray(65_519))
        sent = [bytes(buffer[:size]) for size in iter(lambda: self.core.send_queue.fill(buffer), 0)]
        streams = {
            number: (stream.send_window, stream.receive_credit, bytes(stream.buffer), stream.read_ended)
            for number, stream in self.core.streams.items()
        }
        # How much of a body came after its stream was reset from within the receiver does depend on the split.
        counts = {name: count for name, count in self.core.counts.items() if name != "bytes_of_ended_streams"}
        return self.error, streams, self.received, counts, b"".join(sent), [str(what) for what in self.told]

    def check_bounds(self) -> None:
        core = self.core
        assert len(core.streams) <= STREAMS_MAX
        assert 0 <= core.buffered_bytes <= STREAMS_MAX * RECEIVE_WINDOW_MAX_BYTES
        assert 0 <= core.grown_bytes
        for stream in core.streams.values():
            assert 0 <= stream.receive_credit <= stream.receive_window
            assert len(stream.buffer) + stream.receive_credit <= stream.receive_window
