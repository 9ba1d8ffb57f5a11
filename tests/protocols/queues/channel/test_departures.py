"""Consumers that come and go, and messages that leave a channel while a consumer has them."""

import pytest

from dep2p.errors import NotInFlightError
from tests.protocols.queues.channel.scenes import attempts, jobs, limit, restarted, set_ready, started, stored_states
from tests.protocols.queues.world import Taker


def test_an_id_is_attached_once_and_an_earlier_consumer_cannot_detach_its_successor():
    world, queue, channel = started()
    earlier = Taker(world, channel, "worker", 1)
    with pytest.raises(ValueError, match="'worker' is attached already"):
        Taker(world, channel, "worker", 1)
    earlier.leave()
    later = Taker(world, channel, "worker", 1)
    earlier.leave()
    world.publish(queue, b"job")
    assert later.bodies() == [b"job"]


@pytest.mark.parametrize("ending", ["idle", "finish", "requeue", "release", "reject", "timeout"])
def test_a_lost_consumer_that_keeps_its_messages_is_forgotten_with_the_last_one(ending):
    world, queue, channel = started(requeue_on_disconnect=False)
    taker = world.consumer(channel)
    if ending != "idle":
        world.publish(queue, b"job")
    taker.leave()
    for job in taker.got:
        assert channel.consumers
        {
            "finish": taker.finish,
            "requeue": taker.requeue,
            "release": lambda each: taker.do(channel.release, each),
            "reject": lambda each: taker.do(channel.reject, each, "bad"),
            "timeout": lambda _each: world.sleep(60),
        }[ending](job)
    assert not channel.consumers


def test_a_paused_consumer_stays_when_it_has_finished_its_messages():
    world, queue, channel = started()
    taker = world.consumer(channel, 1)
    world.publish(queue, b"a", b"b")
    set_ready(world, 0, taker)
    assert taker.finish_all() == [b"a"]
    set_ready(world, 1, taker)
    assert taker.finish_all() == [b"b"]


@pytest.mark.parametrize("ending", ["requeue", "reject"])
def test_a_result_that_makes_a_dead_letter_makes_room_for_the_next_message(ending):
    world, queue, channel = started(max_attempts=1)
    taker = world.consumer(channel, 1)
    world.publish(queue, b"bad", b"next")
    if ending == "requeue":
        taker.requeue(taker.got.pop())
    else:
        taker.do(channel.reject, taker.got.pop(), "bad")
    assert taker.bodies() == [b"next"]


@pytest.mark.parametrize("ending", ["requeue", "release"])
def test_what_a_paused_consumer_gives_back_goes_to_another_at_once(ending):
    world, queue, channel = started()
    paused = world.consumer(channel)
    world.publish(queue, b"job")
    other = world.consumer(channel)
    set_ready(world, 0, paused)
    if ending == "requeue":
        paused.requeue(paused.got[0])
    else:
        paused.do(channel.release, paused.got[0])
    assert other.bodies() == [b"job"]


@pytest.mark.parametrize("priority", [0, 3])
def test_a_released_message_is_next_and_a_requeued_one_is_last(priority):
    world, queue, channel = started()
    world.publish(queue, b"released", b"requeued", b"waiting", priority=priority)
    taker = world.consumer(channel, 2)
    set_ready(world, 0, taker)
    taker.do(channel.release, taker.got[0])
    taker.requeue(taker.got[1])
    assert world.consumer(channel).bodies() == [b"released", b"waiting", b"requeued"]


def test_a_release_after_a_run_counts_only_the_first_attempt_and_never_buries():
    world, queue, channel = started(max_attempts=2)
    taker = world.consumer(channel)
    world.publish(queue, b"job")
    for _ in range(3):
        channel.release(taker.core, (1, 1), has_run=True)
        world.settle()
    assert [each.attempts for each in taker.got] == [1, 2, 2, 2]
    assert (channel.counts["released"], channel.counts["dead"]) == (3, 0)


def test_messages_that_time_out_unread_go_to_another_consumer_without_an_attempt():
    world, queue, channel = started()
    slow = world.consumer(channel)
    slow.core.withdraw_unread = lambda _now: [(1, 2)]
    world.publish(queue, b"running", b"unread")
    other = world.consumer(channel)
    world.sleep(60)
    assert attempts(other) == [(b"unread", 1), (b"running", 2)]


@pytest.mark.parametrize("ending", ["requeue", "release"])
def test_a_message_that_has_left_the_log_leaves_no_trace_when_it_is_given_back(ending):
    world, queue, channel = started(max_attempts=1)
    taker = world.consumer(channel)
    world.publish(queue, b"open", b"withdrawn")
    queue.withdraw(queue.logs[1], 2)
    if ending == "requeue":
        taker.requeue(taker.got.pop())
    else:
        taker.do(channel.release, taker.got.pop())
    assert (taker.bodies(), stored_states(world, channel), channel.counts["dead"]) == ([b"open"], [], 0)


def test_a_deleted_channel_takes_its_messages_from_the_consumers_and_needs_no_more_turns():
    world, queue, channel = started()
    taker = world.consumer(channel)
    world.publish(queue, b"held")
    channel.wake()
    queue.delete_channel("work")
    assert (world.registry.active, world.registry.awake) == ({}, {})
    with pytest.raises(NotInFlightError):
        taker.do(channel.touch, taker.got[0], world.now)


def test_a_seek_forgets_what_was_held_ready_urgent_and_deferred():
    world, queue, channel = started(retention_s=60.0)
    world.registry.trace = None  # the recorder does not learn of a seek
    taker = world.consumer(channel, 3)
    world.publish(queue, b"finished", b"held", b"deferred")
    set_ready(world, 0, taker)
    taker.finish(taker.got[0])
    taker.requeue(taker.got[2], 5.0)
    world.publish(queue, b"ready")
    world.publish(queue, b"urgent", priority=1)
    channel.seek({1: 0})
    queue.recount()
    assert (channel.in_flight, channel.deferred, channel.next_in_line()) == (0, 0, [])
    again = world.consumer(channel)
    world.sleep(5)
    assert attempts(again) == [(each, 1) for each in (b"urgent", b"finished", b"held", b"deferred", b"ready")]


def test_a_seek_delivers_to_a_waiting_consumer_and_is_stored():
    world, queue, channel = started(retention_s=60.0)
    taker = world.consumer(channel)
    world.publish(queue, *jobs(3))
    taker.finish_all()
    channel.seek({1: 1})
    queue.recount()
    world.settle()
    assert taker.bodies() == jobs(3)[1:]
    assert world.consumer(restarted(world)).bodies() == jobs(3)[1:]


def test_skipping_all_counts_what_waited_and_what_was_held():
    world, queue, channel = started()
    world.consumer(channel, 2)
    world.publish(queue, *jobs(6))
    assert (channel.skip_all(), channel.counts["emptied"], channel.depth, channel.in_flight) == (6, 6, 0, 0)


def test_a_message_that_must_be_alone_counts_against_the_rate():
    world, queue, channel = started(max_attempts=2)
    crashing = world.consumer(channel)
    world.publish(queue, b"suspect")
    crashing.leave()
    first, second = world.consumer(channel, 0), world.consumer(channel, 0)
    limit(channel, deliver_per_s=2)
    world.publish(queue, *jobs(5))
    set_ready(world, 10, first, second)
    assert sorted([first.bodies(), second.bodies()]) == [[b"0"], [b"suspect"]]


def test_a_message_that_waits_to_be_alone_with_a_consumer_goes_to_a_receiver_when_that_one_is_lost():
    world, queue, channel = started(max_attempts=2, requeue_on_disconnect=False)
    crashing = world.consumer(channel, 1, msg_timeout_s=1.0)
    world.publish(queue, b"suspect")
    caller, busy = world.consumer(channel, 0), world.consumer(channel)
    caller.core.is_one_program = False
    world.publish(queue, b"long")
    set_ready(world, 1, caller)
    crashing.leave()
    world.sleep(1)
    assert (busy.bodies(), caller.bodies(), channel.delays_on_purpose) == ([b"long"], [], True)
    busy.leave()
    assert caller.bodies() == [b"suspect"]


def test_a_consumer_takes_several_messages_again_once_it_has_finished_one_alone():
    world, queue, channel = started(max_attempts=2)
    crashing = world.consumer(channel)
    world.publish(queue, b"suspect")
    crashing.leave()
    worker = world.consumer(channel)
    assert worker.finish_all() == [b"suspect"]
    for body in jobs(3):
        world.publish(queue, body)
    assert worker.bodies() == jobs(3)
