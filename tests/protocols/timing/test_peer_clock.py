"""A converted deadline is never late, and early by little."""

import pytest

from dep2p.protocols.timing.peer_clock import PeerClock

AHEAD_S = 5_000.0


@pytest.mark.parametrize("rate", [1 - 1e-4, 1, 1 + 1e-4])
@pytest.mark.parametrize(("there_s", "back_s"), [(0.001, 0.001), (0.4, 0.01), (0.01, 0.4)])
def test_a_deadline_is_early_by_no_more_than_the_round_trip_and_the_drift(rate, there_s, back_s):
    clock = PeerClock(0.0)
    clock.on_reading(AHEAD_S + there_s * rate, there_s + back_s)
    peers_s, allowed_s = AHEAD_S + 200 * rate, there_s + back_s + 0.04
    assert -1e-4 < peers_s - clock.to_peer(200, 200) <= allowed_s
    assert -1e-4 < 200 - clock.from_peer(peers_s, 200) <= allowed_s


def test_a_stalled_first_reading_is_replaced_before_it_is_used():
    clock = PeerClock(0.0)
    clock.on_reading(AHEAD_S, 8.0)
    assert not clock.suits(10, 8.0) and clock.asks(8.0) and not clock.asks(8.0)
    clock.on_reading(AHEAD_S + 8.01, 8.02)
    assert clock.suits(10, 8.02) and clock.to_peer(20, 8.02) == pytest.approx(AHEAD_S + 20, abs=0.011)


def test_a_failed_question_is_asked_again_and_a_reading_without_one_is_ignored():
    clock = PeerClock(0.0)
    clock.on_reading(AHEAD_S, 0.0)
    clock.on_reading(2 * AHEAD_S, 1.0)
    assert clock.to_peer(10, 0.0) == AHEAD_S + 10 and not clock.asks(200) and clock.asks(400)
    clock.on_no_reading()
    assert clock.asks(401)
