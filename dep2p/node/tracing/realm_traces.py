"""The traces of one realm's members: asks them over streams of their own, and answers their requests.

These streams bypass messaging, so collecting a trace adds no events to it and delays no request of an application.
"""

import logging
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

import msgspec
import trio

from dep2p.base.encoding.length_prefixed import encode_length_prefixed, read_length_prefixed
from dep2p.base.limits import Limits
from dep2p.errors import Dep2pError, PeerNotFoundError, ProtocolError
from dep2p.host.interface import ByteStream, Host
from dep2p.node.realm.membership import Membership
from dep2p.node.tracing.shared_trace import SharedTrace
from dep2p.protocols.delivery.sender import SLOWEST_BYTES_PER_S
from dep2p.protocols.rights.right_set import RightKind, denial_text
from dep2p.protocols.traces.collection import (
    CHUNK_BYTES,
    FRAME_BYTES_MAX,
    HEAD_BYTES_MAX,
    CollectionLosses,
    MemberTrace,
    MemberTraceState,
    TraceAnswer,
    TraceAsk,
    TraceChunk,
    TraceRead,
    decode_message,
    trace_protocol,
)
from dep2p.types import PeerId

_logger = logging.getLogger("dep2p.tracing")

_LOG_AGAIN_S: Final = 3_600.0
_LOGGED_MAX: Final = 1_024
_CONNECT_TIMEOUT_S: Final = 5.0
_TIMEOUT_S: Final = 20.0
_READ_TIMEOUT_S: Final = 60.0
_ASKING_MAX: Final = 32
_ANSWERING_MAX: Final = 16
_ANSWERING_PER_PEER_MAX: Final = 4


class _SlowReader:
    """Reads a stream, and gives ``scope`` the time that each piece takes on the thinnest link."""

    def __init__(self, stream: ByteStream, scope: trio.CancelScope) -> None:
        self._stream = stream
        self._scope = scope

    async def read(self, max_bytes: int = 65_536) -> bytes:
        data = await self._stream.read(max_bytes)
        self._scope.deadline += len(data) / SLOWEST_BYTES_PER_S
        return data


class RealmTraces:
    """Starts, stops and reads the traces of members, this node among them."""

    def __init__(
        self, host: Host, membership: Membership, limits: Limits, shared: SharedTrace, realms: Callable[[], int]
    ) -> None:
        """``realms`` returns the number of realms that the node is in."""
        self._host = host
        self._membership = membership
        self._limits = limits
        self._shared = shared
        self._realms = realms
        self._protocol = trace_protocol(membership.realm_id)
        self._counts: Counter[str] = Counter()
        self._answering: list[PeerId] = []
        self._logged_s: dict[tuple[PeerId, str], float] = {}

    # RealmService

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled."""
        self._host.set_stream_handler(self._protocol, self._serve)
        try:
            task_status.started()
            await trio.sleep_forever()
        finally:
            self._host.remove_stream_handler(self._protocol)

    async def drain(self) -> None:
        """Do nothing: the files stay, and a collector gets the rest when the node is back."""
        await trio.lowlevel.checkpoint()

    def counters(self) -> dict[str, int]:
        """Monotonic counts by name."""
        return dict(self._counts)

    def stats(self) -> dict[str, object]:
        """Return the number of requests that are being answered."""
        return {"answering": len(self._answering)}

    # Asking

    async def peers(self) -> list[PeerId]:
        """List this node and the members that have not left. A leaf asks its hub for those that are up."""
        own = self._host.peer_id
        known = [each.peer for each in self._membership.members() if each.state != "left"]
        with suppress(Dep2pError):  # a collector goes on, and reports the hub as unreachable
            known += await self._membership.peers_up()
        return list(dict.fromkeys([own, *known]))

    async def ask_all(self, ask: TraceAsk) -> list[MemberTrace]:
        """Ask each of `peers`. A member that fails has the cause in its result."""
        limiter = trio.CapacityLimiter(_ASKING_MAX)
        peers, found = await self.peers(), dict[PeerId, MemberTrace]()

        async def ask_one(peer: PeerId) -> None:
            async with limiter:
                found[peer] = (await self._ask(peer, ask)).member

        async with trio.open_nursery() as nursery:
            for peer in peers:
                nursery.start_soon(ask_one, peer)
        return [found[peer] for peer in peers]

    async def read(self, peer: PeerId, read: TraceRead, writes_failed: int = 0) -> TraceChunk:
        """Read a member's next frames for a collector of this node, which has failed ``writes_failed`` more writes."""
        self._counts["collector_writes_failed"] += writes_failed
        chunk = await self._ask(peer, TraceAsk(op="read", read=read))
        if chunk.place is not None:  # otherwise the collector reports these losses again
            self._count(read.losses)
        self._counts["bytes_collected"] += len(chunk.data)
        return chunk

    def _count(self, losses: CollectionLosses) -> None:
        self._counts["events_missed"] += losses.events_missed
        self._counts["frames_damaged"] += losses.frames_damaged
        self._counts["runs_cut"] += losses.runs_cut

    async def _ask(self, peer: PeerId, ask: TraceAsk) -> TraceChunk:
        def failed(state: MemberTraceState, detail: str) -> TraceChunk:
            return TraceChunk(member=MemberTrace(peer=peer, name=self._name(peer), state=state, detail=detail))

        timeout_s = _READ_TIMEOUT_S if ask.op == "read" else _TIMEOUT_S
        try:
            with trio.fail_after(timeout_s) as scope:
                is_own = peer == self._host.peer_id
                answer, data = await (self._shared.answer(ask, peer) if is_own else self._exchange(peer, ask, scope))
        except ProtocolError as error:
            return failed("failed", str(error))
        except Dep2pError as error:
            return failed("unreachable", str(error))
        except trio.TooSlowError:
            return failed("unreachable", f"it did not answer within {timeout_s:g} s")
        member = MemberTrace(
            peer=peer,
            name=self._name(peer),
            state=answer.state,
            detail=answer.detail,
            events=answer.events,
            dropped=answer.dropped,
        )
        return TraceChunk(member=member, place=answer.place, data=data)

    def _name(self, peer: PeerId) -> str:
        membership = self._membership
        if membership.has_ledger:
            return membership.name_of(peer)
        if peer == self._host.peer_id:
            return membership.fields.get("name", "")
        member = membership.member(peer)
        return "" if member is None else member.fields.get("name", "")

    async def _exchange(self, peer: PeerId, ask: TraceAsk, scope: trio.CancelScope) -> tuple[TraceAnswer, bytes]:
        if self._membership.member(peer) is None:
            raise PeerNotFoundError("it is not a member of the realm")
        connection = await self._membership.connect(peer, timeout_s=_CONNECT_TIMEOUT_S)
        stream = await connection.open_stream(self._protocol, timeout_s=self._limits.stream_open_timeout_s)
        try:
            stream.write_nowait(encode_length_prefixed(msgspec.json.encode(ask)))
            answer = decode_message(await read_length_prefixed(stream, HEAD_BYTES_MAX), TraceAnswer)
            data = await read_length_prefixed(_SlowReader(stream, scope), CHUNK_BYTES + FRAME_BYTES_MAX)
            await stream.close()
        except BaseException:
            stream.reset()
            raise
        return answer, data

    # Answering

    async def _serve(self, stream: ByteStream) -> None:
        peer = stream.connection.peer
        if not self._membership.is_verified(stream.connection):
            stream.reset()
            return
        if len(self._answering) >= _ANSWERING_MAX or self._answering.count(peer) >= _ANSWERING_PER_PEER_MAX:
            self._counts["refused_busy"] += 1
            stream.reset()
            return
        self._answering.append(peer)
        is_closed = False
        try:
            with trio.move_on_after(_READ_TIMEOUT_S) as scope:
                ask = decode_message(await read_length_prefixed(stream, HEAD_BYTES_MAX), TraceAsk)
                writer = self._shared.writer()
                answer, data = await self._answer(peer, ask)
                stream.write_nowait(encode_length_prefixed(msgspec.json.encode(answer)) + encode_length_prefixed(data))
                scope.deadline += len(data) / SLOWEST_BYTES_PER_S
                await stream.read(1)  # the requester closes the stream when it has the whole answer
                await stream.close()
                is_closed = True
                self._counts["bytes_shared"] += len(data)
                if answer.place is not None and not answer.place.has_more:
                    self._shared.note_caught_up(writer)
        except Dep2pError:
            pass  # the requester learns of it by the reset, and asks again
        finally:
            self._answering.remove(peer)
            if not is_closed:
                stream.reset()

    async def _answer(self, peer: PeerId, ask: TraceAsk) -> tuple[TraceAnswer, bytes]:
        if not self._membership.rights.allows(peer, RightKind.TRACE):
            self._counts["refused_denied"] += 1
            self._log_repeated(peer, "a member without the right asked for this node's trace")
            return TraceAnswer(state="denied", detail=denial_text(peer, RightKind.TRACE)), b""
        if refusal := self._shared.refusal(self._realms()):
            self._counts["refused_declined"] += 1
            self._log_repeated(peer, "declined a member's request for this node's trace")
            return TraceAnswer(state="declined", detail=refusal), b""
        answer, data = await self._shared.answer(ask, peer, partial(self._log, peer))
        if answer.place is not None:
            self._log_repeated(peer, "a member is collecting this node's trace")
            self._count(ask.read.losses)
        return answer, data

    def _log(self, peer: PeerId, text: str) -> None:
        membership = self._membership
        _logger.info(text, extra={"peer": peer, "peer_name": membership.name_of(peer), "realm": membership.realm.name})

    def _log_repeated(self, peer: PeerId, text: str) -> None:
        """Log once an hour for each member: a collector asks every few seconds."""
        now, last_s = trio.current_time(), self._logged_s.get((peer, text))
        if last_s is None or now - last_s >= _LOG_AGAIN_S:
            if len(self._logged_s) >= _LOGGED_MAX:
                self._logged_s.clear()
            self._logged_s[peer, text] = now
            self._log(peer, text)
