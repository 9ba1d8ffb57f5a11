"""A subscriber that only seemed gone gets a gap for exactly what its backfill has not brought."""

from random import Random

import pytest

from dep2p.node.delivery.losses.gaps import GapReports


@pytest.mark.parametrize("expired", [0, 3])
def test_a_backfill_of_more_topics_than_are_counted_apart(expired):
    notes, topics = {}, [f"a.{each}" for each in range(300)]
    gaps = GapReports(notes, notes.__setitem__, Random(1))
    for topic in topics:
        gaps.add_lapsed(["laptop"], [topic])
    for topic in topics[expired:]:
        gaps.remove_lapsed("laptop", topic)
    gaps.assign_lapsed()
    assert gaps.counts("laptop") == dict.fromkeys(topics[:expired], 1)
