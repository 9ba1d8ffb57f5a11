"""The choice of relays."""

import pytest
from msgspec.structs import replace

from dep2p.protocols.relay.choice import RelayCandidate, choose_relays
from dep2p.types import PeerId

A, B, C = (RelayCandidate(peer=PeerId(name), rtt_s=0.05) for name in "abc")


@pytest.mark.parametrize(
    "worse",
    [
        replace(A, rtt_s=0.06),
        replace(A, rtt_s=None),
        replace(A, rtt_s=0.001, load=0.9),
        replace(A, rtt_s=0.001, load=1.0),
        replace(A, rtt_s=0.001, is_member=False),
        replace(A, rtt_s=0.001, has_ipv4=False),
        replace(A, rtt_s=0.2, is_in_use=True),
    ],
)
def test_the_worst_of_three_is_left_out(worse: RelayCandidate) -> None:
    assert choose_relays([worse, B, C]) == [B.peer, C.peer]


def test_a_relay_in_use_stays_while_others_are_a_little_better() -> None:
    assert A.peer in choose_relays([B, C, replace(A, rtt_s=0.1, is_in_use=True)])
