"""Messages that outlive their time, and those that a capture withholds because it doubts the clock."""

import pytest

from dep2p.protocols.queues import channel as channel_module
from dep2p.protocols.queues.aging.withheld import OVERTAKEN
from dep2p.protocols.queues.consumer import HeldMessage
from tests.protocols.queues.channel.scenes import (
    attempts,
    dead_letters,
    jobs,
    keyed,
    reasons,
    receiver,
    recorded_reads,
    reschedule,
    restarted,
    set_ready,
    started,
    stored_states,
)

TTL_S = 3_600
LEAP_US = 2 * TTL_S * 1_000_000


@pytest.mark.parametrize("is_read", [True, False], ids=["ready", "unread"])
@pytest.mark.parametrize("age_s", [9, 10, 11])
def test_a_message_expires_at_its_time_and_the_next_is_delivered(age_s, is_read):
    world, queue, channel = started(ttl_s=10.0)
    queue.set_paused(not is_read)
    world.publish(queue, *jobs(2))
    world.sleep(age_s)
    world.publish(queue, b"fresh")
    queue.set_paused(False)
    expired = 2 * (age_s >= 10)
    assert world.consumer(channel).bodies() == [*jobs(2)[expired:], b"fresh"]
    assert (channel.counts["expired"], channel.depth) == (expired, 0)
    assert world.trace.states("work").count("expired") == expired
    assert channel.next_deadline() == world.now + 60


def test_an_expired_message_is_not_counted_as_filtered_too():
    world, queue, channel = started(ttl_s=10.0, filter_text="body = wanted")
    queue.set_paused(True)
    world.publish(queue, b"other")
    world.sleep(10)
    queue.set_paused(False)
    world.settle()
    assert (channel.counts["expired"], channel.counts["filtered"]) == (1, 0)


def capture(*bodies, is_read=False, exclusive=False, **options):
    """Return a capture with these messages, after the machine's clock has leapt beyond their time to live."""
    world, queue, channel = started(capture="news", ttl_s=TTL_S, exclusive=exclusive)
    queue.expiry.now_us(world.wall_us)
    queue.set_paused(not is_read)
    world.publish(queue, *bodies, **options)
    world.wall_us += LEAP_US
    queue.set_paused(False)
    world.settle()
    return world, queue, channel


def put_clock_back(world):
    world.wall_us -= LEAP_US
    world.sleep(1)


@pytest.mark.parametrize("exclusive", [False, True])
@pytest.mark.parametrize("is_read", [True, False], ids=["ready", "unread"])
def test_withheld_messages_come_in_order_when_the_clock_is_put_back(is_read, exclusive):
    world, _queue, channel = capture(*jobs(3), is_read=is_read, exclusive=exclusive)
    taker = receiver(world, channel)
    for _ in range(2):
        assert (taker.got, channel.depth, channel.next_in_line()) == ([], 3, [])
        assert world.registry.next_deadline() == world.now + 1
        world.sleep(1)
    put_clock_back(world)
    assert attempts(taker) == [(each, 1) for each in jobs(3)]
    taker.finish_all()
    world.sleep(1)
    assert world.registry.next_deadline() is None


def test_withheld_messages_expire_when_members_confirm_the_clock_also_without_a_consumer():
    world, queue, channel = capture(*jobs(3))
    assert channel.next_in_line() == []
    queue.expiry.confirm(world.wall_us, lambda: [world.wall_us])
    assert channel.counts["expired"] == 0
    world.sleep(1)
    assert (channel.counts["expired"], channel.depth) == (3, 0)


def test_a_check_of_the_clock_sets_the_next_one_before_the_channel_has_its_turn():
    world, _queue, _channel = capture(b"old")
    world.registry.on_deadline(world.now + 1.5, world.wall_us)
    assert world.registry.next_deadline() == world.now + 2.5


@pytest.mark.parametrize("is_read", [True, False], ids=["ready", "unread"])
def test_a_withheld_message_has_lost_no_attempt_after_later_deliveries_and_a_restart(is_read):
    world, queue, channel = capture(b"old", is_read=is_read)
    taker = world.consumer(channel)
    world.publish(queue, b"new", b"newer")
    assert taker.bodies() == [b"new", b"newer"]
    world.wall_us -= LEAP_US
    assert attempts(world.consumer(restarted(world))) == [(b"old", 1), (b"new", 2), (b"newer", 2)]


def test_a_reviewed_message_has_lost_no_attempt_after_later_deliveries_and_a_restart():
    world, queue, channel = capture(b"old")
    world.publish(queue, b"new")
    put_clock_back(world)
    assert world.consumer(channel, 1).bodies() == [b"new"]
    assert attempts(world.consumer(restarted(world))) == [(b"old", 1), (b"new", 2)]


def test_a_message_that_was_ready_and_then_withheld_counts_its_delivery_over_a_restart():
    world, queue, channel = capture(b"old", is_read=True)
    taker = world.consumer(channel)
    set_ready(world, 0, taker)
    world.publish(queue, b"new")
    put_clock_back(world)
    set_ready(world, 2, taker)
    assert stored_states(world, channel) == [1]
    assert attempts(world.consumer(restarted(world))) == [(b"old", 2), (b"new", 2)]


def test_withheld_messages_are_read_again_only_when_the_clock_has_changed():
    world, _queue, _channel = capture(*jobs(3))
    channel = restarted(world)
    taker, log = world.consumer(channel, 0), world.queue().logs[1]
    set_ready(world, 5, taker)
    world.registry.cache.drop(log, list(log.rows))
    reads = recorded_reads(world)
    world.sleep(1)
    set_ready(world, 0, taker)
    put_clock_back(world)
    assert reads == []
    set_ready(world, 5, taker)
    assert (taker.bodies(), len(reads)) == (jobs(3), 1)


@pytest.mark.parametrize("due", [0, 1])
def test_a_review_waits_for_room_in_the_window(monkeypatch, due):
    monkeypatch.setattr(channel_module, "_WINDOW_ITEMS", 2)
    world, queue, channel = capture(*jobs(5))
    if due:  # it joins the full window
        world.publish(queue, b"new", delay_s=1.0)
    world.publish(queue, b"new", b"new")
    put_clock_back(world)
    assert channel.position(1).withheld.seqs.items == 5
    assert world.consumer(channel, 1).finish_all() == [*[b"new"] * (2 + due), *jobs(5)]


def test_a_review_passes_over_a_message_that_was_cancelled_meanwhile():
    world, _queue, channel = capture(*jobs(3))
    taker = world.consumer(channel)
    reschedule(world, channel, 2, None)
    reads = recorded_reads(world)
    put_clock_back(world)
    assert (taker.bodies(), reads) == ([b"0", b"2"], [])


def test_a_withheld_message_that_a_later_one_of_its_key_has_overtaken_becomes_a_dead_letter():
    world, queue, channel = capture(b"older", b"old", exclusive=True, **keyed("k"))
    taker = receiver(world, channel)
    world.publish(queue, b"new", **keyed("k"))
    assert taker.finish_all() == [b"new"]
    put_clock_back(world)
    world.publish(queue, b"newer", **keyed("k"))
    assert taker.finish_all() == [b"newer"]
    letters = [(each.body, each.attempts, reasons(each)) for each in dead_letters(world, channel)]
    assert letters == [(b"older", 0, [OVERTAKEN]), (b"old", 0, [OVERTAKEN])]


def test_a_message_that_was_held_through_a_restart_is_not_lost_when_it_is_withheld_later():
    world, queue, channel = started(capture="news", ttl_s=TTL_S)
    queue.expiry.now_us(world.wall_us)
    world.publish(queue, b"job")
    (job,) = world.consumer(channel).got
    channel = restarted(world)
    world.registry.trace = None  # the recorder knows only the deliveries of its own run
    taker = world.consumer(channel, 0)
    assert channel.restore_hold(taker.core, 1, HeldMessage(job.message, 1, world.now, is_out=True), world.now + 10)
    set_ready(world, 2, taker)
    world.wall_us += LEAP_US
    world.sleep(10)
    assert taker.got == []
    put_clock_back(world)
    assert attempts(taker) == [(b"job", 2)]
