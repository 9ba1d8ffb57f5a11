"""Random visits of senders, sweeps and restarts, against a table of the windows that may still be needed."""

import math
from collections import Counter
from random import Random
from types import SimpleNamespace

import pytest

from dep2p.node.delivery.receiving.windows import SenderWindows
from dep2p.node.delivery.types import TTL_MAX_S
from dep2p.protocols.delivery.lanes import lane_key
from tests.effort import examples
from tests.seeding import seed_of

PEERS, LANES, EPOCHS = ("ann", "bob", "cy", "di"), (0, 3), (b"first", b"second")


class Receiver:
    """What the windows use of their node, and the model."""

    def __init__(self, peers_max):
        self.now_s, self.notes, self.counts, self.realm_id = 1.0, {}, Counter(), "realm"
        self.listed, self.linked = set(), set()
        self.rows = {}
        """The epoch of each stored window, by its lane's key."""
        self.needed_until_s = {}
        """The model: for each sender and lane with a window, until when it must stay once its sender is unlisted."""
        self.limits = SimpleNamespace(peers_known_max=peers_max)
        self.ages = SimpleNamespace(now_s=lambda: self.now_s)
        self.gate = SimpleNamespace(member=lambda peer: peer if peer in self.listed else None)
        self.journal = SimpleNamespace(delete_inbox=lambda _realm, key: self.rows.pop(key))
        self.windows = SenderWindows(self, self.linked)

    def note(self, name, value):
        self.notes.pop(name, None)
        if value is not None:
            self.notes[name] = value

    def visit(self, peer, lane, epoch):
        known = self.windows.of(peer).get(lane)
        self.linked.add(peer)
        window = self.windows.open(peer, lane, epoch)
        assert window.epoch == epoch and (window is known) == (known is not None and known.epoch == epoch)
        self.rows[lane_key(peer, lane)], self.needed_until_s[peer, lane] = epoch, math.inf

    def leave(self, peer, settled_lanes):
        self.linked.discard(peer)
        for lane in settled_lanes:
            if (peer, lane) in self.needed_until_s:
                self.windows.note_settled(peer, lane)
                self.needed_until_s[peer, lane] = 0.0

    def sweep(self):
        self.windows.sweep()
        for (peer, lane), until_s in list(self.needed_until_s.items()):
            if peer in self.linked | self.listed:
                continue
            if until_s <= self.now_s:
                del self.needed_until_s[peer, lane]
            elif until_s == math.inf:
                self.needed_until_s[peer, lane] = self.now_s + 2 * TTL_MAX_S

    def restart(self):
        self.linked.clear()
        self.windows = SenderWindows(self, self.linked)
        for key, epoch in self.rows.items():
            self.windows.restore(key, SimpleNamespace(epoch=epoch, floor=0, done=(), rejected={}))

    def act(self, rng):
        peer, draw = rng.choice(PEERS), rng.random()
        if draw < 0.25:
            self.visit(peer, rng.choice(LANES), rng.choice(EPOCHS))
        elif draw < 0.6:
            self.leave(peer, rng.sample(LANES, rng.randint(0, 2)))
        elif draw < 0.7:
            self.listed ^= {peer}
        elif draw < 0.95:
            self.now_s += rng.choice([60, TTL_MAX_S])
            self.sweep()
        else:
            self.restart()

    def kept(self):
        return {(peer, lane) for peer in PEERS for lane in self.windows.of(peer)}


@pytest.mark.parametrize("number", range(examples(20)))
def test_a_window_stays_exactly_until_its_sender_cannot_resend(number):
    rng, receiver = Random(seed_of(number)), Receiver(peers_max=len(PEERS))
    for _ in range(300):
        receiver.act(rng)
        assert receiver.kept() == set(receiver.needed_until_s)
        assert set(receiver.rows) == {lane_key(*each) for each in receiver.needed_until_s}
        assert {each.removeprefix("inbox until ") for each in receiver.notes} <= set(receiver.rows)
    assert not receiver.counts


@pytest.mark.parametrize("number", range(examples(20)))
def test_a_full_table_forgets_a_settled_sender_first_and_counts_any_other(number):
    rng, receiver = Random(seed_of(number)), Receiver(peers_max=len(PEERS) - 1)
    for _ in range(300):
        before, needed, counted = receiver.kept(), dict(receiver.needed_until_s), receiver.counts.total()
        peer, unlinked = rng.choice(PEERS), {each for each, _ in before} - receiver.linked
        if rng.random() < 0.6:
            receiver.leave(peer, rng.sample(LANES, rng.randint(0, 2)))
            continue
        receiver.visit(peer, rng.choice(LANES), EPOCHS[0])
        forgotten = {each for each, _ in before - receiver.kept()}
        settled = {each for each in unlinked if not any(needed[one] for one in before if one[0] == each)}
        is_full = peer not in dict(before) and len(dict(before)) >= len(PEERS) - 1
        assert len(forgotten) == (is_full and bool(unlinked)) and forgotten <= (settled or unlinked)
        assert receiver.counts.total() - counted == len(forgotten - settled)
        receiver.needed_until_s = {each: receiver.needed_until_s[each] for each in receiver.kept()}
