"""What a channel tells an operator: its counts, its figures, and its trace."""

import pytest

from dep2p.errors import NotInFlightError
from dep2p.protocols.queues import channel as channel_module
from dep2p.protocols.queues.failure_history import CONSUMER_GONE
from dep2p.protocols.queues.trace_hooks import OVERDUE, TOO_LONG
from tests.protocols.queues.channel.scenes import dead_letters, jobs, limit, reasons, started


def test_each_result_is_counted_and_traced():
    world, queue, channel = started()
    taker = world.consumer(channel)
    world.publish(queue, *jobs(5))
    first, second, requeued, released, rejected = taker.got
    taker.do(channel.touch, first, world.now)
    taker.finish(first)
    taker.finish(first, first, second)
    taker.requeue(requeued)
    taker.do(channel.release, released)
    taker.do(channel.reject, rejected, "bad")
    with pytest.raises(NotInFlightError):
        taker.requeue(first)
    once = dict.fromkeys(["touched", "requeued", "redelivered", "released", "rejected", "dead"], 1)
    assert channel.counts == {"delivered": 7, "finished": 2, "refused_not_in_flight": 3, **once}
    results = [each for each in world.trace.states("work") if each != "handed_out"]
    assert results == ["finished", "finished", "requeued", "released", "rejected", "dead"]
    world.trace.check(world.registry)


def test_a_last_attempt_that_is_repeated_after_a_crash_counts_as_released():
    world, queue, channel = started(max_attempts=2)
    taker = world.consumer(channel)
    world.publish(queue, b"retried", b"new")
    taker.requeue(taker.got[0])
    taker.leave()
    assert (channel.counts["released"], channel.counts["requeued_consumer_gone"]) == (1, 1)


def test_the_latency_runs_from_the_publish_to_the_finish():
    world, queue, channel = started()
    taker = world.consumer(channel)
    world.publish(queue, *jobs(2))
    world.sleep(3)
    taker.finish_all()
    assert (channel.meter.total().total(), channel.meter.sum_us) == (2, 6_000_000)


@pytest.mark.parametrize(
    ("limit_s", "is_gone", "reason"),
    [(61, False, OVERDUE), (60, False, TOO_LONG), (59, False, TOO_LONG), (60, True, CONSUMER_GONE)],
)
def test_a_timeout_names_its_cause(limit_s, is_gone, reason):
    world, queue, channel = started(msg_timeout_s=1.0, msg_timeout_max_s=limit_s, requeue_on_disconnect=False)
    taker = world.consumer(channel)
    world.publish(queue, b"job")
    if is_gone:
        taker.leave()
    world.sleep(60)
    assert ("timed_out", "work", 1, 1, reason) in world.trace.events
    assert (channel.counts["timed_out"], channel.counts["timed_out_at_the_limit"]) == (1, reason == TOO_LONG)


def test_attempts_are_known_of_held_waiting_and_new_messages():
    world, queue, channel = started()
    assert channel.most_attempts() == 0
    world.consumer(channel, 0)
    taker = world.consumer(channel, 2)
    world.publish(queue, b"retried", b"held")
    taker.requeue(taker.got[0])
    channel.set_ready(taker.core, 0)
    taker.requeue(taker.got[-1])
    world.publish(queue, b"new")
    assert [channel.attempts_of(1, seq) for seq in (1, 2, 3)] == [2, 1, 0]
    assert channel.most_attempts() == 2


def test_the_floor_stops_at_a_deferred_message_and_names_it():
    world, queue, channel = started()
    taker = world.consumer(channel)
    world.publish(queue, *jobs(3))
    world.publish(queue, b"later", delay_s=5.0)
    world.publish(queue, b"last")
    assert (channel.order_floor(1), channel.deferred_at_floor(1)) == (0, 0)
    taker.finish_all()
    assert (channel.order_floor(1), channel.deferred_at_floor(1)) == (3, 4)
    assert [channel.is_done(1, seq) for seq in (3, 4, 5)] == [True, False, True]
    assert (channel.depth, channel.deferred, channel.held_back) == (1, 1, (0, 0))


def test_the_depth_leaves_out_what_is_held_or_finished_in_any_partition():
    world, queue, channel = started(partitions=2, retention_s=60.0)
    world.publish(queue, *jobs(11))
    taker = world.consumer(channel, 7)
    channel.set_ready(taker.core, 0)
    world.publish(queue, *jobs(2))
    taker.finish(*taker.got[:3], *taker.got[4:6])
    assert (channel.depth, channel.in_flight) == (6, 2)


def test_the_first_urgent_and_the_first_plain_message_are_next_in_line():
    world, queue, channel = started()
    world.publish(queue, *jobs(2))
    world.publish(queue, *jobs(2), priority=1)
    assert channel.next_in_line() == [(1, 3), (1, 1)]


def test_a_rate_limit_is_a_delay_on_purpose_and_a_busy_consumer_is_none():
    world, queue, channel = started()
    world.consumer(channel, 1)
    world.publish(queue, *jobs(2))
    assert channel.delays_on_purpose is False
    limit(channel, deliver_per_s=1)
    assert channel.delays_on_purpose is True


@pytest.mark.parametrize(("partitions", "most", "kept"), [(1, 7, 7), (2, 7, 3), (3, 2, 1)])
def test_the_partitions_of_an_ephemeral_channel_share_its_bound(monkeypatch, partitions, most, kept):
    monkeypatch.setattr(channel_module, "EPHEMERAL_BACKLOG_MAX", most)
    world, queue, _work = started(partitions=partitions)
    channel = world.channel(queue, "tail#ephemeral")
    for _ in range(partitions):
        world.publish(queue, *jobs(10))
    assert channel.counts["dropped_overflow"] == partitions * (10 - kept)
    assert sorted(world.consumer(channel).bodies()) == sorted(jobs(10)[-kept:] * partitions)


def test_finished_messages_do_not_count_against_the_bound_of_an_ephemeral_channel(monkeypatch):
    monkeypatch.setattr(channel_module, "EPHEMERAL_BACKLOG_MAX", 6)
    world, queue, _work = started()
    channel = world.channel(queue, "tail#ephemeral")
    taker = world.consumer(channel, 6)
    world.publish(queue, *jobs(6))
    channel.set_ready(taker.core, 0)
    taker.finish(*[taker.got[at] for at in (0, 2, 5)])
    taker.leave()
    world.publish(queue, b"a", b"b", b"c")
    assert (channel.counts["dropped_overflow"], channel.depth) == (0, 6)
    world.publish(queue, b"d", b"e")
    assert (channel.counts["dropped_overflow"], channel.depth) == (2, 6)
    assert world.consumer(channel).bodies() == [b"4", b"a", b"b", b"c", b"d", b"e"]


def test_a_dead_letter_names_its_failures_also_those_before_a_release():
    world, queue, channel = started(max_attempts=2)
    taker = world.consumer(channel)
    world.publish(queue, b"other", b"job")
    taker.requeue(taker.got.pop(), 0.0, "first")
    taker.do(channel.release, taker.got.pop())
    taker.requeue(taker.got.pop(), 0.0, "last")
    assert [reasons(each) for each in dead_letters(world, channel)] == [["first", "last"]]
    assert world.trace.events[-1] == ("dead", "work", 1, 2, "last")


def test_the_depth_is_not_negative_while_a_consumer_holds_a_message_that_has_left_the_log():
    world, queue, channel = started()
    world.consumer(channel)
    world.publish(queue, b"withdrawn")
    queue.withdraw(queue.logs[1], 1)
    assert (channel.depth, channel.in_flight) == (0, 1)


def test_messages_that_the_store_has_lost_leave_the_depth_also_if_the_last_was_finished():
    world, queue, channel = started(retention_s=60.0)
    taker = world.consumer(channel)
    world.publish(queue, *jobs(4))
    taker.finish(taker.got[3])
    taker.leave()
    queue.missing(queue.logs[1], 2, 4)
    assert channel.depth == 1
