"""Members' words about their own network, for `dep2p netcheck`: asked by a request, answered at a low rate."""

import base64
from collections import Counter
from typing import Final

import trio

from dep2p.base.seams import entropy
from dep2p.errors import HandlerError
from dep2p.host.interface import Host
from dep2p.host.reachability.interface import TESTED_TRANSPORTS
from dep2p.node.messaging.service import Messaging
from dep2p.node.realm.membership import Membership
from dep2p.protocols.messaging.incoming import Request
from dep2p.protocols.netcheck.member_report import (
    ASK_BYTES_MAX,
    LINKS_MAX,
    NETWORK_NAME,
    MemberReport,
    ReportedLink,
    ReportedTransport,
    decode_report,
    encode_report,
)
from dep2p.types import PeerId

CONCURRENCY: Final = 4
RATE_PER_S: Final = 4.0
"""The most requests per second that are answered for one member; a check makes two."""
_WAITING_MAX: Final = 16


class NetworkReports:
    """Asks members of one realm for their reports, and answers with this node's."""

    def __init__(self, host: Host, messaging: Messaging, membership: Membership) -> None:
        self._host = host
        self._messaging = messaging
        self._membership = membership
        self._counts: Counter[str] = Counter()

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled."""
        unregister = self._messaging.on_request(
            NETWORK_NAME, self._answer, concurrency=CONCURRENCY, rate_per_s=RATE_PER_S, waiting_max=_WAITING_MAX
        )
        try:
            task_status.started()
            await trio.sleep_forever()
        finally:
            unregister()

    async def drain(self) -> None:
        """Do nothing: no report is worth waiting for."""
        await trio.lowlevel.checkpoint()

    def counters(self) -> dict[str, int]:
        """Monotonic counts by name."""
        return dict(self._counts)

    def stats(self) -> dict[str, object]:
        """Nothing is held."""
        return {}

    async def ask(self, peer: PeerId, *, padding_bytes: int = 0, timeout_s: float) -> MemberReport:
        """Request a member's report. ``padding_bytes`` pads the request, and the answer by at least as much.

        Raises ProtocolError for a malformed report, and what `Messaging.request` raises.
        """
        padding = entropy.token_bytes(padding_bytes)
        data = await self._messaging.request(peer, NETWORK_NAME, padding, timeout_s=timeout_s)
        return decode_report(data)

    async def _answer(self, request: Request) -> bytes:
        if len(request.body) > ASK_BYTES_MAX:
            self._counts["refused_size"] += 1
            raise HandlerError(f"the request has {len(request.body)} bytes; the limit is {ASK_BYTES_MAX}")
        await trio.lowlevel.checkpoint()
        self._counts["answers"] += 1
        state = self._host.network_state()
        return encode_report(
            MemberReport(
                reachability=state.reachability.overall,
                transports=tuple(
                    ReportedTransport(transport=name, reachability=each.reachability, nat=each.nat)
                    for each in state.reachability.transports
                    for name in TESTED_TRANSPORTS
                    if name == each.transport
                ),
                relays=state.service is not None and state.service.serves,
                links=self._links(),
                padding=base64.b64encode(request.body).decode("ascii"),
            )
        )

    def _links(self) -> tuple[ReportedLink, ...]:
        found: dict[PeerId, ReportedLink] = {}
        for connection in self._host.connections():
            use = self._membership.verified_connection(connection.peer)
            if use is not None and len(found) < LINKS_MAX:
                relay = None if use.circuit is None else use.circuit.relay
                found[use.peer] = ReportedLink(peer=use.peer, relay=relay)
        return tuple(found.values())
