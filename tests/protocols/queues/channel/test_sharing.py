"""Which consumer gets a message: turns, runs, and the limits on bytes and on the rate."""

import pytest

from tests.protocols.queues.channel.scenes import jobs, limit, set_ready, started

PATHS = pytest.mark.parametrize("options", [{}, {"priority": 1}], ids=["plain", "urgent"])


def counts(takers):
    return [len(each.bodies()) for each in takers]


@PATHS
def test_single_messages_go_to_the_consumers_in_turn(options):
    world, queue, channel = started()
    takers = [world.consumer(channel) for _ in range(3)]
    for body in jobs(7):
        world.publish(queue, body, **options)
    assert [each.bodies() for each in takers] == [jobs(7)[start::3] for start in range(3)]


def test_a_backlog_is_divided_into_equal_runs():
    world, queue, channel = started()
    takers = [world.consumer(channel) for _ in range(3)]
    world.publish(queue, *jobs(10))
    assert [each.bodies() for each in takers] == [[b"0", b"1", b"2", b"9"], jobs(6)[3:], jobs(9)[6:]]
    world.publish(queue, b"next")
    assert counts(takers) == [0, 1, 0]


def test_a_run_of_messages_that_are_delivered_one_by_one_is_as_long():
    world, queue, channel = started()
    takers = [world.consumer(channel) for _ in range(2)]
    world.publish(queue, *jobs(8), delay_s=1.0)
    world.sleep(1)
    assert [each.bodies() for each in takers] == [jobs(4), jobs(8)[4:]]


def test_after_a_full_consumer_the_next_one_gets_a_whole_run():
    world, queue, channel = started()
    takers = [world.consumer(channel, room) for room in (10, 1, 10, 10)]
    world.publish(queue, *jobs(8))
    assert [each.bodies() for each in takers] == [[b"0", b"1", b"7"], [b"2"], [b"3", b"4"], [b"5", b"6"]]


def test_brisk_consumers_get_longer_runs_and_slow_ones_equal_parts():
    world, queue, channel = started()
    takers = [world.consumer(channel, 200) for _ in range(2)]
    world.publish(queue, *jobs(300))
    for each in takers:
        each.finish_all()
    world.sleep(0.125)
    world.publish(queue, *jobs(10))
    assert sorted(counts(takers)) == [0, 10]
    world.sleep(1)
    world.publish(queue, *jobs(10))
    assert counts(takers) == [5, 5]


@PATHS
def test_a_channel_delivers_at_its_rate_and_resumes_by_itself(options):
    world, queue, channel = started()
    limit(channel, deliver_per_s=3)
    taker = world.consumer(channel, 20)
    world.publish(queue, *jobs(8), **options)
    for expected in (3, 3, 2):
        assert counts([taker]) == [expected]
        world.sleep(1)


@pytest.mark.parametrize(("bytes_max", "expected"), [(25, 3), (30, 3), (31, 4), (41, 5)])
@pytest.mark.parametrize("held", [0, 2])
def test_a_consumer_gets_at_most_one_message_beyond_its_bytes(held, bytes_max, expected):
    world, queue, channel = started()
    taker = world.consumer(channel, 20, bytes_max=bytes_max)
    for _ in range(held):
        world.publish(queue, bytes(10))
    world.publish(queue, *[bytes(10)] * (5 - held))
    assert counts([taker]) == [expected]


@pytest.mark.parametrize("count", [2, 3, 4])
def test_a_consumer_gets_no_more_new_messages_than_it_has_room_for(count):
    world, queue, channel = started()
    taker = world.consumer(channel, 3)
    world.publish(queue, *jobs(count))
    assert (len(taker.got), taker.finish_all()) == (min(3, count), jobs(count))


def test_a_consumer_without_room_takes_no_turn():
    world, queue, channel = started()
    takers = [world.consumer(channel) for _ in range(3)]
    set_ready(world, 0, takers[1])
    for body in jobs(4):
        world.publish(queue, body)
    assert counts(takers) == [2, 0, 2]
