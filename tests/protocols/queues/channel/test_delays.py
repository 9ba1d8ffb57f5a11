"""Messages that wait for their time: backoffs, rescheduling, and the bound on their number."""

import pytest

from dep2p.protocols.queues import channel as channel_module
from tests.protocols.queues.channel.scenes import (
    attempts,
    dead_letters,
    jobs,
    limit,
    reasons,
    reschedule,
    restarted,
    set_ready,
    started,
)


def arrival_s(world, taker):
    """Return the whole seconds after which a consumer gets its next message."""
    for waited_s in range(100):
        if taker.got:
            return waited_s
        world.sleep(1)
    return None


def test_a_deferred_message_sets_a_deadline_also_without_a_consumer():
    world, queue, channel = started()
    world.publish(queue, b"later", delay_s=5.0)
    assert world.registry.next_deadline() == world.now + 5
    world.sleep(5)
    assert (channel.deferred, world.registry.next_deadline()) == (0, None)


def test_a_deferred_message_is_delivered_when_it_is_due_and_its_consumer_is_idle():
    world, queue, channel = started()
    taker = world.consumer(channel)
    world.publish(queue, b"later", delay_s=5.0)
    assert arrival_s(world, taker) == 5


def test_a_requeue_waits_for_the_longer_of_its_delay_and_the_backoff():
    world, queue, channel = started()
    limit(channel, backoff_s=(3, 4))
    taker = world.consumer(channel)
    world.publish(queue, b"job")
    for asked_s, waited_s in ((0.0, 3), (1.0, 4), (7.0, 7)):
        taker.requeue(taker.got.pop(), asked_s)
        assert arrival_s(world, taker) == waited_s


def test_the_messages_of_a_lost_consumer_need_no_backoff():
    world, queue, channel = started()
    limit(channel, backoff_s=(3,))
    lost = world.consumer(channel)
    world.publish(queue, b"job")
    lost.leave()
    assert attempts(world.consumer(channel)) == [(b"job", 2)]


def test_the_delay_of_a_requeue_goes_on_after_a_restart():
    world, queue, channel = started()
    taker = world.consumer(channel)
    world.publish(queue, b"job")
    taker.requeue(taker.got.pop(), 7.0)
    world.sleep(2)
    assert arrival_s(world, world.consumer(restarted(world))) == 5


@pytest.mark.parametrize("delay_s", [3, 30])
@pytest.mark.parametrize("restart", ["never", "before", "after"])
def test_a_rescheduled_message_comes_once_at_its_new_time(restart, delay_s):
    world, queue, channel = started()
    world.publish(queue, b"job", delay_s=10.0)
    if restart == "before":  # the channel has not read the message
        channel = restarted(world)
    reschedule(world, channel, 1, delay_s)
    if restart == "after":
        channel = restarted(world)
    assert channel.deferred == (restart == "never")
    taker = world.consumer(channel)
    assert arrival_s(world, taker) == delay_s
    world.sleep(30)
    assert attempts(taker) == [(b"job", 1)]


def test_rescheduling_keeps_attempts_and_failures():
    world, queue, channel = started(max_attempts=2)
    taker = world.consumer(channel)
    world.publish(queue, b"job")
    taker.requeue(taker.got.pop(), 50.0, "first")
    reschedule(world, channel, 1, 0.0)
    world.sleep(0)
    taker.requeue(taker.got.pop(), 0.0, "second")
    assert [reasons(each) for each in dead_letters(world, channel)] == [["first", "second"]]


def test_a_cancelled_message_is_counted_and_no_longer_deferred():
    world, queue, channel = started()
    world.publish(queue, b"job", delay_s=10.0)
    reschedule(world, channel, 1, None)
    assert (channel.counts["cancelled"], channel.deferred, channel.depth) == (1, 0, 0)


@pytest.mark.parametrize(("ttl_s", "delay_s", "counted"), [(0, 10, 0), (10, 9, 0), (10, 10, 1), (10, 11, 1)])
@pytest.mark.parametrize("way", ["requeue", "reschedule"])
def test_a_delay_that_outlasts_the_time_to_live_is_counted(way, ttl_s, delay_s, counted):
    world, queue, channel = started(ttl_s=ttl_s)
    taker = world.consumer(channel)
    if way == "requeue":
        world.publish(queue, b"job")
        taker.requeue(taker.got.pop(), delay_s)
    else:
        world.publish(queue, b"job", delay_s=1.0)
        reschedule(world, channel, 1, delay_s)
    assert channel.counts["delayed_beyond_ttl"] == counted


@pytest.mark.parametrize("priority", [0, 1])
def test_with_too_many_deferred_messages_a_channel_reads_on_when_some_are_due(monkeypatch, priority):
    monkeypatch.setattr(channel_module, "_DEFERRED_MAX", 3)
    monkeypatch.setattr(channel_module, "_SHARE_ITEMS", 1)
    world, queue, channel = started()
    taker = world.consumer(channel)
    world.publish(queue, *jobs(2), delay_s=5.0, priority=priority)
    assert (channel.deferred, channel.has_too_many_deferred) == (2, False)
    world.publish(queue, *jobs(5)[2:], delay_s=5.0, priority=priority)
    assert (channel.deferred, channel.has_too_many_deferred) == (3, True)
    world.sleep(5)
    assert taker.bodies() == jobs(5)


@pytest.mark.parametrize("priority", [0, 1])
def test_requeues_may_pass_the_bound_on_deferred_messages_and_the_reading_still_stops(monkeypatch, priority):
    monkeypatch.setattr(channel_module, "_DEFERRED_MAX", 2)
    world, queue, channel = started()
    taker = world.consumer(channel)
    world.publish(queue, *jobs(3))
    for each in taker.got:
        taker.requeue(each, 5.0)
    world.publish(queue, b"unread", delay_s=5.0, priority=priority)
    set_ready(world, 10, taker)
    assert (channel.deferred, channel.has_too_many_deferred) == (3, True)
