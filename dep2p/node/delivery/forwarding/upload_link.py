"""A stream on which an author uploads to its holder, one request at a time."""

from collections.abc import Callable

import trio

from dep2p.base.concurrency.wait_queue import Sleeper
from dep2p.base.system.clocks import boot_s
from dep2p.errors import Dep2pError, MessageTooLargeError, ProtocolError, RequestTimeoutError, StreamClosedError
from dep2p.host.interface import ByteStream
from dep2p.node.delivery.context import DeliveryContext
from dep2p.node.realm.links.pull_link import LinkCalls, SessionLink
from dep2p.protocols.delivery.parcels import LaneReport, ParcelUpload, decoded, forwarding_frame
from dep2p.protocols.delivery.sender import SLOWEST_BYTES_PER_S
from dep2p.protocols.delivery.wire import ASK_CLOCK
from dep2p.protocols.timing.peer_clock import PeerClock
from dep2p.protocols.wire.compression import Compression
from dep2p.protocols.wire.frame import Frame, FrameType
from dep2p.protocols.wire.levels import DEADLINES


class UploadLink:
    """The author's end of an upload stream. ``on_report`` gets each of the holder's reports, in a response or later."""

    def __init__(
        self,
        context: DeliveryContext,
        stream: ByteStream,
        on_report: Callable[[LaneReport], None],
        on_end: Callable[["UploadLink"], None],
        opened_s: float,
    ) -> None:
        self._clock = PeerClock(opened_s)
        zstd = context.zstd_for(stream.connection)
        self._compression = None if zstd is None else Compression(zstd, context.limits.compress_bytes_min)
        self._context = context
        self._on_report = on_report
        self._on_end = on_end
        self._sleeper = Sleeper()
        self._answer: list[LaneReport] | None = None
        self.link: SessionLink = context.make_link(stream, LinkCalls(lambda _size: [], self._on_frames, self._ended))

    def _on_frames(self, _link: SessionLink, frames: list[Frame]) -> None:
        for frame in frames:
            if frame.type == FrameType.CLOCK:
                self._clock.on_reading(decoded(frame.payload, float), boot_s())
                self._sleeper.wake()
                continue
            if frame.flags or frame.type not in (FrameType.NOTIFY, FrameType.RESPONSE):
                raise ProtocolError(f"unexpected frame type 0x{frame.type:02x} from a holder")
            for each in (reports := decoded(frame.payload, list[LaneReport])):
                self._on_report(each)
            if frame.type == FrameType.RESPONSE:
                self._answer = reports
                self._sleeper.wake()

    def _ended(self, _link: SessionLink, _error: Dep2pError) -> None:
        self._sleeper.wake()
        self._on_end(self)

    async def holders_time_s(self, ttl_s: float) -> float | None:
        """Return the time on the holder's clock, well enough for a deadline in ``ttl_s``; None for an older holder."""
        link, clock = self.link, self._clock
        while link.level >= DEADLINES and link.error is None:
            if clock.asks(now_s := boot_s()):
                link.out.put_urgent(ASK_CLOCK)
            if clock.suits(ttl_s, now_s):
                return clock.to_peer(now_s, now_s)
            await self._wait(0)
        return None

    async def _wait(self, sent_bytes: int) -> None:
        """Wait for the holder's next answer, and end the link if that does not come."""
        timeout_s = self._context.gate.topology.timeout_s(2 * self._context.limits.delivery_ack_timeout_s, 4)
        with trio.move_on_after(timeout_s + sent_bytes / SLOWEST_BYTES_PER_S) as waiting:
            await self._sleeper.wait()
        if waiting.cancelled_caught and not self.link.flows():
            self.link.end(RequestTimeoutError("the holder has not answered an upload"), abort=True)

    async def request(self, upload: ParcelUpload) -> list[LaneReport]:
        """Send an upload, and return the holder's report on each lane in it.

        Raises StreamClosedError if the stream ends, or if the holder does not answer in time and the transfer stalls.
        Raises MessageTooLargeError if the upload exceeds the holder's size limit.
        """
        link, frame = self.link, forwarding_frame(FrameType.REQUEST, upload, self._compression)
        link.out.put_urgent(frame)
        while self._answer is None and link.error is None:
            await self._wait(len(frame))
        answer, self._answer = self._answer, None
        if isinstance(link.error, MessageTooLargeError):
            raise MessageTooLargeError(str(link.error))
        if answer is None or link.error is not None:
            raise StreamClosedError(str(link.error))
        return answer
