"""A position holds for the logs of all capturing members."""

from random import Random

from msgspec.structs import replace

from dep2p.protocols.capture.position import MARKS_MAX, Position, Step
from dep2p.protocols.capture.wire import decode, encode

RUN = 1_700_000_000 * 10**9


def read(position, log, seqnos):
    """Read on in a log; return the seqnos that the program gets."""
    got = []
    for seqno in seqnos:
        step = Step(log, position.cursors.get(log, 0) + 1, b"ann", RUN + seqno)
        if position.is_repeat(log, step.author, step.seqno):
            step = replace(step, is_repeat=True, is_doubtful=position.may_have_forgotten(step))
        else:
            got.append(seqno)
        position.take(step)
    return got


def test_another_log_repeats_nothing_even_if_it_has_another_order():
    position = Position()
    assert read(position, 1, [1, 3, 2]) == [1, 3, 2]
    assert read(position, 2, [3, 1, 4, 2, 5]) == [4, 5]
    assert read(position, 1, [4, 5, 6]) == [6]


def test_an_author_whose_clock_was_set_back_is_still_heard():
    position, earlier = Position(), -86_400 * 10**9
    assert read(position, 1, [1, 2]) == [1, 2]
    assert read(position, 2, [1, 2, earlier, earlier + 1]) == [earlier, earlier + 1]


def test_the_largest_position_fits_into_a_message():
    position = Position()
    for number in range(2 * MARKS_MAX):
        for log in (2**47, 2**47 + 1):
            position.take(Step(log, 1, number.to_bytes(16), RUN))
    assert MARKS_MAX // 2 < len(position.marks) <= MARKS_MAX
    assert len(encode(position)) < 1_000_000


def test_what_one_log_lacked_is_new_in_another_and_only_once():
    position = Position()
    assert read(position, 1, [1, 5]) == [1, 5]
    assert read(position, 2, [1, 3, 5]) == [3]
    assert read(position, 1, [2, 3, 4]) == [2, 4]


def test_a_restored_log_repeats_nothing():
    position = Position()
    read(position, 1, [1, 2, 3])
    position.take(Step(1, 1, run=7, is_restored=True))
    assert read(position, 1, [4, 2, 3]) == [4]


def test_a_skip_is_in_doubt_even_if_the_other_log_lacks_as_many_messages():
    skips = 0
    for seed in range(50):
        missed, lacked, *shared = Random(seed).sample(range(400), 150)
        position = Position()
        read(position, 1, sorted([lacked, *shared]))
        position = decode(encode(position), Position)
        is_skipped = read(position, 2, sorted([missed, *shared])) != [missed]
        assert position.doubted or not is_skipped
        read(position, 2, [lacked])
        assert bool(position.doubted) == is_skipped
        skips += is_skipped
    assert 0 < skips < 50
