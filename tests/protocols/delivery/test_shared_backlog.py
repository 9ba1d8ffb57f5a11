"""Absent subscribers are counted together, and each gets its exact share."""

from random import Random

import pytest

from dep2p.base.topic_patterns import matches
from dep2p.protocols.delivery.addressing import Addressees
from dep2p.protocols.delivery.crowds import OWN_COPIES_MAX, OWN_COPIES_OF_DEVICE_MAX, offline_copies
from dep2p.protocols.delivery.readers.shared_backlog import SharedBacklog


def stored_in(notes, writes=None):
    def note(key, value):
        (writes if writes is not None else []).append(key)
        if value is None:
            notes.pop(key, None)
        else:
            notes[key] = value

    return SharedBacklog(note)


@pytest.mark.parametrize("seed", range(20))
def test_each_share_is_exact_through_overlaps_returns_and_crashes(seed):
    rng, notes, absent, number = Random(seed), {}, {}, 1
    shares = stored_in(notes)
    for _ in range(400):
        member, step = rng.choice("uvwxyz"), rng.random()
        if step < 0.8:
            topic, is_kept = rng.choice(["a.b"] * 5 + ["a.c", "d"]), rng.random() < 0.9
            shares.count(topic, 100 * is_kept, number if is_kept else None)
            number += is_kept
            for filters, missed in absent.values():
                missed += [topic] * any(matches(each, topic) for each in filters)
        elif step < 0.85:
            shares = stored_in(notes)
            shares.restore(notes, absent, number - 1)
        elif member in absent:
            assert sum(shares.end(member).values()) == len(absent.pop(member)[1])
        else:
            absent[member] = rng.sample([">", "a.*", "a.b", "d"], 2), []
            shares.begin(member, absent[member][0])
    for member in absent:
        shares.end(member)
    assert not notes


def test_a_run_of_messages_for_a_thousand_members_stores_one_count():
    shares = stored_in({}, writes := [])
    for member in range(1_000):
        shares.begin(str(member), ["prices", f"own.{member}"])
    writes.clear()
    for number in range(1, 50):
        shares.count("prices", 100, number)
    assert len(writes) == 1


def test_what_only_the_largest_backlog_needs_gives_way_first():
    shares = stored_in({})
    shares.begin("gone", [">"])
    shares.begin("sleeper", ["readings"])
    shares.count("readings", 900, None)
    shares.count("pictures", 500, None)
    assert shares.backlogs() == {"gone": 1_400, "sleeper": 900} and shares.next_to_give_way() == (">",)
    shares.gave_way((">",), 500)
    assert shares.next_to_give_way() == (">", "readings")
    shares.gave_way((">", "readings"), 0)
    assert shares.next_to_give_way() is None


@pytest.mark.parametrize(("is_device", "most"), [(False, OWN_COPIES_MAX), (True, OWN_COPIES_OF_DEVICE_MAX)])
def test_subscribers_share_a_copy_once_they_are_a_crowd_and_until_they_return(is_device, most):
    def placed(count, sharing=()):
        recent = [str(each) for each in range(count - 1)]
        found = Addressees(readers=[*recent, "up"], plain=[*recent, "up"], long_absent=["old"])
        return offline_copies(found, recent, sharing, is_device=is_device)

    assert (placed(most).sharing, placed(most).sleepers) == (([], ["old"]) if is_device else (["old"], []))
    assert len(placed(most + 1).sharing) == most + 1 and len(placed(most + 1).awaited) == most
    assert placed(3, {"1", "old"}).sharing == ["1", "old"]
