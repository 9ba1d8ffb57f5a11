"""Random programs work through a line, with outages, bad messages and drops."""

import math
from random import Random

import pytest

from dep2p.protocols.capture.aside import AsideRow, Standing
from dep2p.protocols.capture.lines import LOOSE, OVERTAKEN, Line


class Run:
    """A line, and a program that fails on `bad` and until `outage_s`."""

    def __init__(self, seed, key):
        self.rng = rng = Random(seed)
        self.now_s, self.outage_s = 0.0, rng.choice([0, 5, 100, 5_000])
        topics = ["a", "b", "c"][: rng.randint(1, 3) if key == LOOSE else 1]
        self.rows = [
            AsideRow(b"", n, rng.choice(topics), key[0], Standing.WAITING, number=n) for n in range(rng.randint(1, 25))
        ]
        self.bad = set(rng.sample(self.rows, rng.randint(0, min(3, len(self.rows))))) if rng.random() < 0.6 else set()
        self.calls, self.done, self.overtaken, self.dropped = [], set(), set(), set()
        self._failed, self.last_success_s = {}, 0.0
        self.line = Line(key, self._finish, self.overtaken.add)

    def _finish(self, row):
        self.line.remove(row)
        self.done.add(row)

    def _maybe_drop(self):
        if self.rng.random() < 0.005 and (failed := [row for row in self._failed if row in self.line.rows]):
            self.dropped.add(row := self.rng.choice(failed))
            self.line.remove(row)

    def play(self):
        line, coming, idle_turns = self.line, list(self.rows), 0
        while self.now_s < 10_000 and (coming or line.rows):
            while coming and self.rng.random() < 0.5:
                line.add(coming.pop(0), None)
            self._maybe_drop()
            if batch := line.take(self.now_s):
                self._work(batch)
                idle_turns = 0
            elif coming:
                self.now_s += 1
            elif line.rows:
                assert line.next_due_s() < math.inf, "rows are left, and none is ever due"
                idle_turns = 0 if line.next_due_s() > self.now_s else idle_turns + 1
                assert idle_turns < 3, "its task would spin"
                self.now_s = max(self.now_s, line.next_due_s())

    def _work(self, batch):
        has_failed = False
        for row in batch:
            self._maybe_drop()
            if has_failed:
                self.line.handed_back(row)
                continue
            self.now_s += 0.01
            has_failed = row in self.bad or self.now_s < self.outage_s
            self.calls.append((row, not has_failed))
            if has_failed:
                self._failed[row] = None
                self.line.failed(row, self.now_s, is_overtaken=False)
            else:
                self.last_success_s = self.now_s
                self.line.succeeded(row)


@pytest.mark.parametrize("first_seed", range(0, 600, 200))
def test_without_order_by_only_a_message_that_fails_around_a_later_success_is_passed(first_seed):
    for seed in range(first_seed, first_seed + 200):
        run = Run(seed, LOOSE)
        run.play()
        assert run.done >= set(run.rows) - run.bad - run.dropped, seed
        assert run.overtaken <= run.bad, seed
        assert run.last_success_s < run.outage_s + 1_000, seed
        for row in run.overtaken:
            failures = [at for at, (each, _) in enumerate(run.calls) if each is row]
            assert any(is_ok and each.number > row.number for each, is_ok in run.calls[failures[0] : failures[-1]]), (
                seed
            )
        for topic in "abc" if not run.dropped else "":
            written = [row.number for row, is_ok in run.calls if is_ok and row.topic == topic]
            assert not written or written[-1] == max(written), seed


def test_with_order_by_no_message_passes_a_failed_one():
    for seed in range(100):
        run = Run(seed, ("topic", "a"))
        run.play()
        written = [row.number for row, is_ok in run.calls if is_ok and row not in run.dropped]
        first_bad = min((row.number for row in run.bad - run.dropped), default=math.inf)
        assert written == [row.number for row in run.rows if row.number < first_bad and row not in run.dropped], seed


def test_an_overtaken_message_is_retried_at_growing_intervals_of_at_most_an_hour():
    line, now_s, times = Line(OVERTAKEN, None, None), 0.0, []
    line.add(AsideRow(b"", 1, "", "", Standing.OVERTAKEN), now_s)
    while now_s < 86_400:
        times.append(now_s := line.next_due_s())
        (row,) = line.take(now_s)
        line.failed(row, now_s, is_overtaken=True)
    assert times[:4] == [30, 60, 120, 240] and times[-1] - times[-2] == 3_600
