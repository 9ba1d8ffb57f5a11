"""Which TCP connections get a QUIC connection beside them."""

from dataclasses import dataclass, field
from unittest.mock import AsyncMock

import pytest
import trio

from dep2p.host.connections.lossy_paths import AGAIN_S, LossyPaths
from dep2p.host.counters import Counters
from dep2p.host.interface import Direction
from dep2p.types import PeerId

PEER = PeerId("B")
QUIC = "/ip4/192.0.2.2/udp/1/quic-v1"
ADDRS = ["/ip4/192.0.2.9/udp/1/quic-v1", "/ip4/192.0.2.2/tcp/1", QUIC]


@dataclass
class Fake:
    id: int = 1
    peer: PeerId = PEER
    direction: Direction = "outbound"
    remote_addr: str = "/ip4/192.0.2.2/tcp/1"
    is_superseded: bool = False
    protected_by: dict[str, None] = field(default_factory=lambda: {"realm": None})
    rtt_s: float | None = 0.05
    segments_per_s: int = 100
    loss: float = 0.02
    lost_in_outage: int = 0

    def muxer_counters(self) -> dict[str, int]:
        sent = int(self.segments_per_s * trio.current_time())
        lost = int(sent * self.loss) + self.lost_in_outage * (trio.current_time() > 9)
        return {"segments_out": sent, "segments_retransmitted": lost}


async def dialed(connection: Fake, seconds: float) -> list[str]:
    dial = AsyncMock(return_value=None)
    with trio.move_on_after(seconds):
        await LossyPaths(lambda: [connection], lambda _peer: ADDRS, dial, Counters()).run()
    return [address.text for call in dial.call_args_list for address in call.args[1]]


@pytest.mark.parametrize(("seconds", "tries"), [(6, 1), (AGAIN_S, 1), (AGAIN_S + 10, 2)])
async def test_only_the_same_host_is_dialed_and_rarely(
    autojump_clock: trio.abc.Clock, seconds: float, tries: int
) -> None:
    assert await dialed(Fake(), seconds) == [QUIC] * tries


@pytest.mark.parametrize(
    "connection",
    [
        Fake(loss=0.002),
        Fake(loss=0, lost_in_outage=30),
        Fake(segments_per_s=8_000),
        Fake(rtt_s=0.001),
        Fake(rtt_s=None),
        Fake(direction="inbound"),
        Fake(protected_by={}),
        Fake(is_superseded=True),
        Fake(remote_addr="/ip4/192.0.2.3/tcp/1"),
    ],
)
async def test_other_connections_stay(autojump_clock: trio.abc.Clock, connection: Fake) -> None:
    assert await dialed(connection, 60) == []
