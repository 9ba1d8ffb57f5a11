"""Random publishes, withdrawals and commits at two small queues, against a list of those that wait."""

import math
from random import Random
from types import SimpleNamespace

import pytest

from dep2p.errors import QueueFullError
from dep2p.node.queues.broker.waiting_publishes import _PASSED_MAX, WaitingPublish, WaitingPublishes
from tests.effort import examples
from tests.seeding import seed_of

QUEUES = "one", "other"


class Model:
    def __init__(self):
        self.room = dict.fromkeys(QUEUES, 0)
        self.waiting = []
        """The calls that are neither taken nor withdrawn, in their order."""

    def call(self, queue, keys, size):
        def take(is_behind):
            assert is_behind == self.is_behind(call), "it is told whether an earlier call of its keys waits"
            if is_behind or size > self.room[queue]:
                raise QueueFullError("no room")
            self.room[queue] -= size
            self.waiting.remove(call)

        publish = WaitingPublish(queue, [SimpleNamespace(key=each) for each in keys], take)
        call = SimpleNamespace(queue=queue, keys=set(keys) - {""}, size=size, publish=publish)
        self.waiting.append(call)
        return call

    def line(self, queue):
        return [each for each in self.waiting if each.queue == queue]

    def is_behind(self, call):
        line = self.line(call.queue)
        return any(each.keys & call.keys for each in line[: line.index(call)])

    def could_go(self, queue):
        near = self.line(queue)[: _PASSED_MAX + 1]
        return [each for each in near if each.size <= self.room[queue] and not self.is_behind(each)]


@pytest.mark.parametrize("number", range(examples(20)))
def test_no_publish_passes_one_of_its_keys_and_none_waits_that_could_go(number):
    rng, model, calls = Random(seed_of(number)), Model(), []
    real = WaitingPublishes(lambda _queue: math.inf)
    for _ in range(300):
        queue, draw = rng.choice(QUEUES), rng.random()
        if draw < 0.5:
            calls.append(model.call(queue, rng.sample(["", *"abcd"], rng.randint(1, 2)), rng.randint(1, 4)))
            real.enter(calls[-1].publish)
        elif draw < 0.65 and calls:
            call = calls.pop(rng.randrange(len(calls)))
            if call in model.waiting:
                model.waiting.remove(call)
            real.leave(call.publish)
        else:
            model.room[queue] += rng.randint(0, 6)
            real.admit_all()
        for call in calls:
            assert call.publish.decided.is_set == (call not in model.waiting)
            assert isinstance(call.publish.error, QueueFullError) if call in model.waiting else not call.publish.error
        assert not any(map(model.could_go, QUEUES))
        assert [each in real for each in QUEUES] == [bool(model.line(each)) for each in QUEUES]
        assert bool(real) == bool(model.waiting)
