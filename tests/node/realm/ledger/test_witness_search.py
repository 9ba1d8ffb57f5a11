"""The search gives a witness up only when that member cannot be on its way."""

import math
from types import SimpleNamespace

import pytest
import trio

from dep2p.node.realm.ledger.witness_search import SILENT_S, WitnessSearch

DIRECT = "/ip4/127.0.0.1/tcp/4001"
WAIT_S = 30


class Surroundings:
    """The host, member table and admission of a node whose wait lacks only Ann. Her dial ends after ``dial_s``."""

    peer_id = "own"

    def __init__(self, addrs=(DIRECT,), dial_s=math.inf, answering=(0, 0), connected=(0, 0), has_proved=True):
        self._addrs, self._dial_s, self._answering, self._connected = addrs, dial_s, answering, connected
        self._has_proved, self._began_s = has_proved, trio.current_time()
        self.core, self.book = self, {"ann": SimpleNamespace(has_ended=False, is_leaf=False)}
        self.given_up_s = None

    @property
    def now_s(self):
        return trio.current_time() - self._began_s

    def missing_witnesses(self, _nonce):
        return ["ann"] if self.given_up_s is None and self.now_s < WAIT_S else None

    def give_up_witnesses(self):
        self.given_up_s = self.now_s

    def connections(self, _peer):
        from_s, until_s = self._connected
        return [SimpleNamespace(opened_at_s=self._began_s + from_s, rtt_s=0)] if from_s <= self.now_s < until_s else []

    def is_open(self, _connection):
        return self._has_proved

    def is_answering(self, _peer):
        return self._answering[0] <= self.now_s < self._answering[1]

    def addrs(self, _peer):
        return self._addrs

    dialable_addrs = addrs

    async def dial(self, _peer, _addrs):
        await trio.sleep(self._dial_s)


CASES = {
    "a failed dial": ({"dial_s": 1}, 1),
    "a silent address": ({}, SILENT_S),
    "a slow dial by name": ({"addrs": ["/dns4/ann.test/tcp/4001"], "dial_s": 10}, 10),
    "no address": ({"addrs": []}, None),
    "only this node's relay": ({"addrs": [f"{DIRECT}/p2p/own/p2p-circuit"], "dial_s": 1}, None),
    "an answer that stalls": ({"answering": (1, 10)}, None),
    "a connection that fails": ({"connected": (1, 10)}, 10 + SILENT_S),
    "a connection that proves nothing": ({"connected": (0, WAIT_S), "has_proved": False, "dial_s": 0}, SILENT_S),
}


@pytest.mark.parametrize(("facts", "expected_s"), CASES.values(), ids=CASES)
async def test_when_a_member_counts_as_absent(autojump_clock, facts, expected_s):
    node = Surroundings(**facts)
    with trio.fail_after(WAIT_S / 2):  # so the search also ends early if the wait has to take its full time
        await WitnessSearch(node, node, node).run(b"")
    assert node.given_up_s == pytest.approx(expected_s, abs=0.35)
