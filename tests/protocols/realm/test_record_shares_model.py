"""Random members that come, go, are met and change their state, against a plain table of them."""

from random import Random

import pytest

from dep2p.protocols.realm.record_shares import RecordShares
from tests.effort import examples
from tests.seeding import seed_of

REAL = "real"
INTRODUCERS = "ann", "bob", "cy", None


class Model:
    def __init__(self):
        self.share_of = {}
        """The members, in the order in which they last arrived or changed their state."""
        self.up = set()

    def put(self, peer, share):
        self.share_of.pop(peer, None)
        self.share_of[peer] = share

    def size(self, share):
        return list(self.share_of.values()).count(share)

    def members(self, share, *, is_up):
        return [peer for peer, each in self.share_of.items() if each == share and (peer in self.up) == is_up]

    def last_of_largest(self, shares, *, is_up):
        """Return the members of which any may give way, since shares can be equally large."""
        able = [each for each in shares if self.members(each, is_up=is_up)]
        largest = max(map(self.size, able), default=0)
        return {self.members(each, is_up=is_up)[-1] for each in able if self.size(each) == largest}

    def giving_way(self, if_down, if_up):
        return self.last_of_largest(if_down, is_up=False) or self.last_of_largest(if_up, is_up=True) or {None}


def check(model, real):
    assert real.giving_way_to_real(is_up=False) in model.giving_way(INTRODUCERS, ())
    assert real.giving_way_to_real(is_up=True) in model.giving_way([*INTRODUCERS, REAL], INTRODUCERS)
    for introducer in INTRODUCERS:
        # After the exchange, the other share must still be as large as the introducer's.
        larger = [each for each in (*INTRODUCERS, REAL) if model.size(each) - 1 >= model.size(introducer) + 1]
        expected = model.giving_way([*larger, introducer], [each for each in larger if each != REAL])
        assert real.giving_way_to_reported(introducer) in expected
        assert list(real.down_from(introducer)) == model.members(introducer, is_up=False)
    assert set(real.introducers()) == set(model.share_of.values()) - {REAL, None}


@pytest.mark.parametrize("number", range(examples(20)))
def test_the_member_that_gives_way_is_the_last_of_the_largest_share_that_may_shrink(number):
    rng, model, real = Random(seed_of(number)), Model(), RecordShares()
    real.is_up = model.up.__contains__
    for _ in range(200):
        peer, draw = f"member {rng.randrange(14)}", rng.random()
        if draw < 0.1:
            real.add_real(peer)
            if model.share_of.get(peer) != REAL:
                model.put(peer, REAL)
        elif draw < 0.5 and peer not in model.share_of:
            real.add_introduced(peer, introducer := rng.choice(INTRODUCERS))
            model.put(peer, introducer)
        elif draw < 0.55:
            real.review(peer)
        elif draw < 0.8:
            model.up.symmetric_difference_update({peer})
            real.review(peer)
            if peer in model.share_of:
                model.put(peer, model.share_of[peer])
        else:
            real.remove(peer)
            model.share_of.pop(peer, None)
        assert real.is_hearsay(peer) == (model.share_of.get(peer, REAL) != REAL)
        check(model, real)
