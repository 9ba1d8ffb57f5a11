"""A subscriber that only seemed gone gets a gap for exactly what its backfill has not brought."""

import pytest

from tests.node.delivery.losses.gaps_setup import gap_reports


@pytest.mark.parametrize("expired", [0, 3])
def test_a_backfill_of_more_topics_than_are_counted_apart(expired):
    notes, topics = {}, [f"a.{each}" for each in range(300)]
    gaps = gap_reports(notes)
    for topic in topics:
        gaps.add_lapsed(["laptop"], [topic])
    for topic in topics[expired:]:
        gaps.remove_lapsed("laptop", topic)
    gaps.assign_lapsed()
    assert gaps.counts("laptop") == dict.fromkeys(topics[:expired], 1)
