"""Random calls with several keys that are sent, refused and ended, against a list of the calls under way."""

from random import Random
from types import SimpleNamespace

import pytest

from dep2p.node.queues.distributed.key_order import OrderedPublish
from tests.effort import examples
from tests.seeding import seed_of

ROUTES = "controller", "shard"


class Alarm:
    has_rung = False

    def wake(self):
        self.has_rung = True


class Model:
    def __init__(self):
        self.calls = []
        self.refused_keys = set()
        """The keys that have had a refusal since they last had no call under way."""

    def may_go(self, call, route):
        earlier = [each for each in self.calls[: self.calls.index(call)] if each.keys & call.keys]
        if call.route is not None:
            return not earlier
        return all(each.route == route for each in earlier) and not call.keys & self.refused_keys

    def end(self, call):
        self.calls.remove(call)
        self.refused_keys &= {key for each in self.calls if each.route is not None for key in each.keys}

    def turns(self):
        return [(call, route) for call in self.calls for route in ROUTES if self.may_go(call, route)]


@pytest.mark.parametrize("number", range(examples(20)))
def test_a_call_goes_exactly_when_it_can_pass_no_earlier_one_and_is_woken_then(number):
    rng, model, lines = Random(seed_of(number)), Model(), {}
    for _ in range(300):
        draw, before, known = rng.random(), model.turns(), list(model.calls)
        sent = [each for each in model.calls if each.route is not None]
        for call in model.calls:
            call.real.sleeper = Alarm()
        if draw < 0.3 and len(model.calls) < 8:
            keys = rng.sample("abcd", rng.randint(0, 3))
            model.calls.append(SimpleNamespace(real=OrderedPublish(lines, keys).__enter__(), keys={*keys}, route=None))
        elif draw < 0.65 and before:
            call, route = rng.choice(before)
            call.real.sent(route)
            call.route = call.route or route
        elif draw < 0.75 and sent:
            (call := rng.choice(sent)).real.refused()
            model.refused_keys |= call.keys
        elif model.calls:
            (call := rng.choice(model.calls)).real.__exit__()
            model.end(call)
        turns = model.turns()
        assert [(call, route) for call in model.calls for route in ROUTES if call.real.may_go(route)] == turns
        assert all(call.real.sleeper.has_rung for call, route in turns if call in known and (call, route) not in before)
        assert set(lines) == {key for each in model.calls for key in each.keys}
