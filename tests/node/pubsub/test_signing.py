"""Publishes that are written together share a signature; one that is alone has its own."""

import pytest
import trio
import trio.testing

from dep2p import GossipParams
from dep2p.identity import Identity
from tests.node.pubsub.nodes import joined, pubsub_nodes, take

Clock = trio.testing.MockClock


@pytest.fixture
def signed(monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    """Collect the bytes signed since the start: pub/sub messages and batches of them."""
    made: list[bytes] = []
    sign = Identity.sign

    def noting(self: Identity, data: bytes) -> bytes:
        if data.startswith(b"dep2p-pubsub"):
            made.append(data)
        return sign(self, data)

    monkeypatch.setattr(Identity, "sign", noting)
    return made


@pytest.mark.parametrize(("batch", "signatures"), [(1, 96), (16, 6), (256, 1)])
async def test_a_burst_is_signed_in_batches(
    autojump_clock: Clock, signed: list[bytes], batch: int, signatures: int
) -> None:
    async with pubsub_nodes(2, pubsub_params=GossipParams(sign_batch_max=batch)) as nodes:
        a, b = await joined(nodes)
        async with b.subscribe() as messages:
            for number in range(96):
                await a.publish(b"%d" % number)
            assert await take(messages, 96) == [b"%d" % number for number in range(96)]
        assert len(signed) == signatures
        assert "pubsub_rejected_invalid_signature" not in nodes[1].counters()


async def test_publishes_with_a_pause_between_have_signatures_of_their_own(
    autojump_clock: Clock, signed: list[bytes]
) -> None:
    async with pubsub_nodes(2) as nodes:
        a, b = await joined(nodes)
        async with b.subscribe() as messages:
            for number in range(3):
                await a.publish(b"%d" % number)
                assert await take(messages, 1) == [b"%d" % number]
        assert [data.startswith(b"dep2p-pubsub:") for data in signed] == [True] * 3


async def test_what_waited_for_a_first_peer_is_signed_before_it_goes_out(
    autojump_clock: Clock, signed: list[bytes]
) -> None:
    async with pubsub_nodes(2) as nodes:
        a = await nodes[0].join("chat")
        for number in range(5):
            assert (await a.publish(b"%d" % number, on_no_peers="queue")).queued
        assert not signed
        b = await nodes[1].join("chat")
        async with b.subscribe() as messages:
            assert sorted(await take(messages, 5)) == [b"%d" % number for number in range(5)]
        assert len(signed) == 1
