"""What a queue remembers of its producers, in each stage of a publish and across a restart."""

from collections import Counter

import cbor2
import pytest

from dep2p.protocols.queues.deduplication import PendingPublish, ProducerDeduplication
from dep2p.protocols.queues.records import Run

ANN = b"ann"
PUBLISHERS_MAX, PUBLISHES_MAX = 1_024, 64


class Producers:
    def __init__(self, is_stored=True):
        self.counts, self.defined, self.reports = Counter(), [], []
        define = (lambda *given: self.defined.append(given)) if is_stored else None
        self.memory = ProducerDeduplication(7, self.counts, define)

    def take(self, number, *runs, name=ANN):
        """Return a publish that waits for its commit. By default it has one message."""
        publish = PendingPublish(lambda each: self.reports.append(("first", each.is_done, each.error)))
        publish.runs += runs or [Run(0, 100 + number, 1)]
        self.memory.remember((name, number), publish, sum(each.items for each in publish.runs))
        return publish

    def repeat(self, number, name=ANN):
        return self.memory.known((name, number), lambda each: self.reports.append(("repeat", each.is_done, each.error)))

    def stored(self, *written):
        return cbor2.loads(self.memory.remembered(ANN, dict.fromkeys(written)))

    def restarted(self, *written):
        last, entries = self.stored(*written)
        after = Producers()
        after.memory.restore(ANN, last, {number: [Run(*each) for each in runs] for number, runs in entries})
        return after


@pytest.fixture
def producers():
    return Producers()


@pytest.mark.parametrize(
    ("runs", "points"),
    [([], []), ([Run(2, 5, 3)], [(2, 5), (2, 6), (2, 7)]), ([Run(1, 3, 2), Run(0, 9, 1)], [(1, 3), (1, 4), (0, 9)])],
)
def test_the_points_of_a_publish_follow_its_runs(runs, points):
    publish = PendingPublish(print)
    publish.runs += runs
    assert publish.points() == points


def test_a_new_publish_has_no_outcome_and_names_no_producer_or_dead_letter():
    new = PendingPublish(print)
    assert (new.is_done, new.error, new.publisher, new.replaces, new.ids, new.rows) == (
        False,
        None,
        b"",
        None,
        None,
        [],
    )


def test_a_repeat_before_the_commit_hears_of_each_doubt_and_of_the_outcome(producers):
    first, doubt = producers.take(1), OSError()
    assert producers.repeat(1) is first and first.publisher == ANN and not producers.reports
    first.doubt(doubt)
    first.finish()
    assert producers.reports == [
        ("first", False, doubt),
        ("repeat", False, doubt),
        ("first", True, None),
        ("repeat", True, None),
    ]
    assert producers.counts == {"deduplicated": 1}


@pytest.mark.parametrize("is_restarted", [False, True])
def test_a_repeat_after_the_commit_gets_the_first_answer_at_once(producers, is_restarted):
    producers.take(1, Run(0, 5, 2), Run(1, 9, 1)).finish()
    producers = producers.restarted() if is_restarted else producers
    assert producers.repeat(1).points() == [(0, 5), (0, 6), (1, 9)]
    assert producers.reports[-1] == ("repeat", True, None) and producers.counts == {"deduplicated": 1}
    assert [producers.memory.has((ANN, each)) for each in (1, 4)] == [True, False]
    assert producers.memory.last_committed(ANN) == 3
    assert producers.stored() == [3, [[1, [[0, 5, 2], [1, 9, 1]]]]]
    with pytest.raises(ValueError, match="publish 3 comes after 3"):
        producers.repeat(3)
    assert producers.repeat(4) is None


def test_an_unknown_producer_has_nothing(producers):
    producers.take(1).finish()
    memory = producers.memory
    assert producers.repeat(1, b"bob") is None and memory.remembered(b"bob", {}) is None
    assert (memory.has((b"bob", 1)), memory.last_committed(b"bob")) == (False, 0)


@pytest.mark.parametrize("is_restarted", [False, True])
def test_a_publish_whose_commit_has_failed_is_new_again_and_its_neighbours_are_not(producers, is_restarted):
    before, failed, after = (producers.take(each) for each in (1, 2, 3))
    before.finish()
    producers.stored(failed)
    producers.memory.forget(failed)
    after.finish()
    producers = producers.restarted() if is_restarted else producers
    assert [producers.memory.has((ANN, each)) for each in (1, 2, 3)] == [True, False, True]
    assert producers.stored() == [3, [[1, [[0, 101, 1]]], [2, []], [3, [[0, 103, 1]]]]]
    assert producers.repeat(2) is None and not producers.counts
    producers.take(2, Run(0, 104, 1)).finish()
    assert producers.stored() == [3, [[1, [[0, 101, 1]]], [2, [[0, 104, 1]]], [3, [[0, 103, 1]]]]]
    assert producers.memory.last_committed(ANN) == 3


def test_a_commit_stores_nothing_of_the_publishes_that_wait_for_a_later_one(producers):
    written = producers.take(1, Run(0, 1, 5))
    later = [producers.take(6, Run(0, 6, 2)), producers.take(8)]
    assert producers.stored(written) == [5, [[1, [[0, 1, 5]]], [6, []], [8, []]]]
    assert producers.restarted(written).repeat(7) is None
    assert producers.memory.last_committed(ANN) == 0
    written.finish()
    assert producers.stored(*later) == [8, [[1, [[0, 1, 5]]], [6, [[0, 6, 2]]], [8, [[0, 108, 1]]]]]


def test_a_publish_that_has_failed_or_has_no_answer_is_not_the_last_committed(producers):
    producers.take(1).finish()
    producers.take(2).finish(OSError())
    (empty := producers.take(5)).runs.clear()
    empty.finish()
    assert producers.memory.last_committed(ANN) == 1


def test_only_the_last_publishes_of_a_producer_are_kept(producers):
    for number in range(1, PUBLISHES_MAX + 2):
        producers.take(number).finish()
        producers.stored()
    assert [number for number, _ in producers.stored()[1]] == list(range(2, PUBLISHES_MAX + 2))
    assert len(producers.memory._publishers[ANN].encoded) == PUBLISHES_MAX
    with pytest.raises(ValueError, match="is not remembered"):
        producers.repeat(1)


@pytest.mark.parametrize("is_stored", [False, True])
def test_the_producer_that_was_silent_for_longest_is_forgotten(is_stored):
    producers, names = Producers(is_stored), [b"%d" % each for each in range(PUBLISHERS_MAX + 1)]
    for name in [*names[:-1], names[0]]:
        producers.take(1, name=name)
    assert producers.memory.has((names[1], 1))
    producers.take(1, name=names[-1])
    assert [each for each in names if not producers.memory.has((each, 1))] == [names[1]]
    assert producers.defined == [("publisher/7/31", None)] * is_stored
    assert sorted(producers.memory.keys()) == sorted(f"publisher/7/{each.hex()}" for each in names if each != names[1])
