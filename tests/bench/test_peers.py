"""`bench peers` for milliseconds, with the libraries that are installed. A wrong answer or a lost message fails it."""

import pytest

from bench.harness.compare import TINY, Run
from bench.peers.benchmark import P2PD, peers


@pytest.mark.interop
@pytest.mark.needs(P2PD.exists(), reason="go-libp2p's daemon is not installed: run `make interop-peer`")
@pytest.mark.long
async def test_each_work_is_measured_beside_go_libp2p() -> None:
    results = await peers(Run(TINY))
    assert {result.name for result in results if "p2pd" in result.name} == {
        *(f"peers/{work}/p2pd" for work in ("request-1", "request-64", "notify", "bulk")),
        "peers/pubsub/p2pd-gossipsub",
    }
    for result in results:
        assert all(result.counts[name] > 0 for name in ("rss_mb", "peer_rss_mb", "peer_cpu_ns")), result.name
