"""The ledger streams of one realm: they carry messages, and decide nothing."""

import itertools
from collections import Counter
from dataclasses import dataclass, field
from typing import Final, Protocol

import trio

from dep2p.errors import ProtocolError, StreamClosedError
from dep2p.host.interface import ByteStream, Connection
from dep2p.protocols.realm.ledger.messages import LEDGER_PAYLOAD_BYTES_MAX, LedgerMessage, decode_ledger, encode_ledger
from dep2p.protocols.wire.frame import FrameDecoder

_TURN_S: Final = 0.02
"""After working on one link for this many seconds, pause for three times as long."""
_PAUSE_MAX_S: Final = 1.0


class LedgerLinkOwner(Protocol):
    """The receiver of what happens on ledger streams."""

    def link_opened(self, link: int, connection: Connection) -> None: ...

    def link_grew(self, link: int, received_bytes: int) -> None: ...

    def link_message(self, link: int, message: LedgerMessage) -> None: ...

    def link_closed(self, link: int, connection: Connection) -> None: ...


@dataclass(slots=True)
class _Link:
    stream: ByteStream
    decoder: FrameDecoder = field(default_factory=lambda: FrameDecoder(LEDGER_PAYLOAD_BYTES_MAX))
    wake: trio.Event = field(default_factory=trio.Event)
    received_bytes: int = 0
    worked_s: float = 0.0
    worked_at: float = 0.0
    is_over: bool = False


class LedgerLinks:
    """Reads and writes ledger streams."""

    def __init__(self, owner: LedgerLinkOwner, counts: Counter[str]) -> None:
        self._owner = owner
        self._counts = counts
        self._numbers = itertools.count(1)
        self._links: dict[int, _Link] = {}

    def connection(self, number: int) -> Connection | None:
        """Return the connection of a link; None after its end."""
        link = self._links.get(number)
        return None if link is None else link.stream.connection

    def send(self, number: int, message: LedgerMessage, *, unsent_bytes_max: int) -> None:
        """Write without waiting. A peer that does not read loses the link: it must not miss a removal."""
        link = self._links.get(number)
        if link is None or link.is_over:
            return
        if link.stream.unsent_bytes > unsent_bytes_max:
            self.end(number, "slow")
            return
        try:
            link.stream.write_nowait(encode_ledger(message), urgent=True)
        except StreamClosedError:
            self.end(number)

    def end(self, number: int, counted_as: str = "") -> None:
        """End a link; its task resets the stream."""
        link = self._links.get(number)
        if link is not None and not link.is_over:
            link.is_over = True
            link.wake.set()
            if counted_as:
                self._counts[f"ledger_link_{counted_as}"] += 1

    async def run(self, stream: ByteStream) -> None:
        """Serve a stream until it ends."""
        number = next(self._numbers)
        link = self._links[number] = _Link(stream)
        try:
            self._owner.link_opened(number, stream.connection)
            # Pushed, not pulled: a removal counts before the next byte of any other stream is looked at.
            stream.set_receiver(lambda data: self._on_data(number, link, data), lambda _: self.end(number))
            while await self._needs_pause(link):
                with trio.move_on_after(min(_PAUSE_MAX_S, 3 * link.worked_s)):
                    await link.wake.wait()
                link.worked_s = 0.0
                stream.resume_receiving()
        finally:
            link.is_over = True
            stream.reset()
            del self._links[number]
            self._owner.link_closed(number, stream.connection)

    async def _needs_pause(self, link: _Link) -> bool:
        await link.wake.wait()
        link.wake = trio.Event()
        return not link.is_over

    def _on_data(self, number: int, link: _Link, data: bytes | memoryview) -> None:
        started = trio.current_time()
        link.received_bytes += len(data)
        self._owner.link_grew(number, link.received_bytes)
        try:
            for frame in [] if link.is_over else link.decoder.feed(data):
                if not link.is_over:
                    self._owner.link_message(number, decode_ledger(frame))
            if link.decoder.error is not None:
                raise link.decoder.error
        except ProtocolError:
            self.end(number, "broken")
        ended = trio.current_time()
        link.worked_s = max(0.0, link.worked_s - (started - link.worked_at) / 3) + ended - started
        link.worked_at = ended
        if link.worked_s > _TURN_S and not link.is_over:
            link.stream.pause_receiving()
            link.wake.set()
