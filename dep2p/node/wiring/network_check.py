"""The check of a node's network: asks members of its realms, a few at a time, and concludes."""

from collections.abc import Sequence
from typing import Final

import trio
from msgspec.structs import replace

from dep2p.errors import Dep2pError, NotMemberError, ProtocolError, RequestTimeoutError, StreamClosedError
from dep2p.errors.outside_text import one_line
from dep2p.host.interface import Connection, Host
from dep2p.node.wiring.joined_realm import Joined
from dep2p.node.wiring.summaries import network_summary, realm_summary, transport_name
from dep2p.protocols.addresses.dialable import dial_target
from dep2p.protocols.netcheck.advice import advise
from dep2p.protocols.netcheck.clocks import ClockOffset, own_clock
from dep2p.protocols.netcheck.member_report import PROBE_BYTES, MemberReport, linked_peers
from dep2p.protocols.netcheck.report import (
    ClockReading,
    LargeVerdict,
    MemberLink,
    MemberPath,
    MemberWords,
    NetworkReport,
    PathKind,
    RealmPaths,
    TransportSummary,
    UdpVerdict,
)
from dep2p.protocols.realm.member_table import RealmMember
from dep2p.types import PeerId

MEMBERS_MAX: Final = 64
"""Members of a realm that one check asks."""
AT_ONCE: Final = 8
LARGE_S: Final = 5.0
"""The timeout of a large request, after a small one was answered."""
_UDP_S: Final = 3.0
_UDP_ASKED_MAX: Final = 4


class NetworkCheck:
    """One check. Use it once."""

    def __init__(self, host: Host, realms: Sequence[Joined], timeout_s: float) -> None:
        """``timeout_s``: for each member, to connect; and again for its answer."""
        self._host = host
        self._realms = realms
        self._timeout_s = timeout_s
        self._limiter = trio.CapacityLimiter(AT_ONCE)
        self._offsets: dict[PeerId, ClockOffset] = {}
        self._quic_addrs: dict[str, None] = {}
        """Addresses at which QUIC is to answer: TCP reaches the member there."""
        self._has_quic_path = False

    async def run(self) -> NetworkReport:
        """Ask, and return what was found."""
        began_s = trio.current_time()
        found: dict[int, RealmPaths] = {}

        async def check(number: int, joined: Joined) -> None:
            found[number] = await self._realm(joined)

        async with trio.open_nursery() as nursery:
            for number, joined in enumerate(self._realms):
                nursery.start_soon(check, number, joined)
        network = network_summary(self._host)
        clock = own_clock(list(self._offsets.values()))
        state = self._host.network_state()
        report = NetworkReport(
            peer_id=self._host.peer_id,
            listen=tuple(self._host.listen_addrs()),
            network=network,
            ipv6=state.has_ipv6,
            udp=await self._udp(),
            realms=tuple(found[number] for number in sorted(found)),
            clock=ClockReading(members=0)
            if clock is None
            else ClockReading(
                members=clock.members, ahead_ms=round(clock.ahead_ms, 3), error_ms=round(clock.error_ms, 3)
            ),
            advice=(),
            took_s=round(trio.current_time() - began_s, 3),
        )
        return replace(report, advice=advise(report, state.uplink))

    async def _realm(self, joined: Joined) -> RealmPaths:
        members = [
            each
            for each in joined.membership.members()
            # A transient member that is down is an ended run, and no sign of a fault in the network.
            if each.state == "up" or (each.state == "down" and not joined.membership.is_transient(each.peer))
        ]
        members.sort(key=lambda member: (joined.membership.topology.is_leaf_peer(member.peer), member.state != "up"))
        paths: dict[PeerId, MemberPath] = {}

        async def check(member: RealmMember) -> None:
            async with self._limiter:
                paths[member.peer] = await self._member(joined, member)

        async with trio.open_nursery() as nursery:
            for member in members[:MEMBERS_MAX]:
                nursery.start_soon(check, member)
        return RealmPaths(
            realm=joined.realm.name,
            realm_id=joined.realm.realm_id,
            members=tuple(paths[member.peer] for member in members[:MEMBERS_MAX]),
            problems=self._problems(joined),
            left_out=max(0, len(members) - MEMBERS_MAX),
            failed_addrs=self._failed_addrs(joined),
        )

    def _failed_addrs(self, joined: Joined) -> tuple[str, ...]:
        """A node that has never reached a member knows of public ones only by these."""
        host, topology = self._host, joined.membership.topology
        named = dict.fromkeys((*topology.introducers, *topology.bootstrap))
        failed = [peer for peer in named if host.dial_failure(peer) and not host.connections(peer)]
        return tuple(addr for peer in failed for addr in host.addrs(peer))

    @staticmethod
    def _problems(joined: Joined) -> tuple[str, ...]:
        summary = realm_summary(joined)
        if summary.introducers and not summary.members_known and not summary.problems:
            return ("no peer that the invite names has answered yet",)
        return summary.problems

    async def _member(self, joined: Joined, member: RealmMember) -> MemberPath:
        try:
            connection = await joined.membership.connect(member.peer, timeout_s=self._timeout_s)
        except Dep2pError as error:
            return MemberPath(
                peer=member.peer,
                state=member.state,
                path="none",
                announces=member.addrs,
                error=one_line(str(error)),
                is_refused=isinstance(error, NotMemberError),
            )
        clock_ahead_ms, clock_error_ms, rtt_s = None, None, connection.rtt_s
        exchange = await joined.services.clocks.ask(connection)
        if exchange is not None:
            clock_ahead_ms, clock_error_ms = exchange.offset_us / 1000, exchange.error_us / 1000
            rtt_s = exchange.rtt_us / 1e6
            self._offsets[member.peer] = ClockOffset(clock_ahead_ms, clock_error_ms)
        words, error_text = await self._words(joined, member.peer)
        large: LargeVerdict = "unknown"
        if words is not None and not connection.is_limited:
            large = await self._large(joined, member.peer)
        self._note_for_udp(connection, member)
        return MemberPath(
            peer=member.peer,
            state=member.state,
            path="none" if words is None and connection.is_closed else _path(connection),
            transport=transport_name(connection),
            addr=connection.remote_addr,
            relay=None if connection.circuit is None else connection.circuit.relay,
            rtt_ms=None if rtt_s is None else round(rtt_s * 1000, 3),
            mtu_bytes=self._host.path_mtu(connection),
            large=large,
            clock_ahead_ms=clock_ahead_ms,
            clock_error_ms=clock_error_ms,
            announces=member.addrs,
            error=error_text,
            words=None if words is None else _words(words),
        )

    async def _words(self, joined: Joined, peer: PeerId) -> tuple[MemberReport | None, str]:
        try:
            return await joined.services.network_reports.ask(peer, timeout_s=self._timeout_s), ""
        except Dep2pError as error:
            return None, one_line(str(error))

    async def _large(self, joined: Joined, peer: PeerId) -> LargeVerdict:
        try:
            await joined.services.network_reports.ask(peer, padding_bytes=PROBE_BYTES, timeout_s=LARGE_S)
        except RequestTimeoutError, StreamClosedError:
            return "lost"
        except ProtocolError:
            return "pass"
        except Dep2pError:
            return "unknown"
        return "pass"

    # UDP

    def _note_for_udp(self, connection: Connection, member: RealmMember) -> None:
        if _path(connection) != "direct":
            return
        if transport_name(connection) == "quic":
            self._has_quic_path = True
            return
        target = dial_target(connection.remote_addr)
        for addr in member.addrs:
            there = dial_target(addr)
            is_same = target is not None and there is not None and target.host == there.host
            if is_same and "/quic-v1" in addr and "/p2p-circuit" not in addr:
                self._quic_addrs[addr] = None

    async def _udp(self) -> UdpVerdict:
        if self._has_quic_path:
            return "passes"
        addrs = list(self._quic_addrs)[:_UDP_ASKED_MAX]
        answers: list[bool] = []

        async def ask(addr: str) -> None:
            answers.append(await self._host.answers_udp(addr, timeout_s=_UDP_S))

        async with trio.open_nursery() as nursery:
            for addr in addrs:
                nursery.start_soon(ask, addr)
        return "unknown" if not answers else "passes" if any(answers) else "blocked"


def _path(connection: Connection) -> PathKind:
    return "relayed" if "/p2p-circuit" in connection.remote_addr else "direct"


def _words(report: MemberReport) -> MemberWords:
    return MemberWords(
        reachability=report.reachability.value,
        transports=tuple(
            TransportSummary(transport=each.transport, reachability=each.reachability.value, nat=each.nat.value)
            for each in report.transports
        ),
        serves_as_relay=report.relays,
        links=tuple(
            MemberLink(peer=peer, path="direct" if relay is None else "relayed", relay=relay)
            for peer, relay in linked_peers(report)
        ),
    )
