"""What a channel knows after a restart, or after a commit that has failed."""

import pytest

from dep2p.errors import StoreError
from dep2p.protocols.queues.consumer import ChannelConsumer, ConsumerWindow, HeldMessage, deliveries_of
from tests.protocols.queues.channel.scenes import (
    attempts,
    dead_letters,
    jobs,
    keyed,
    reasons,
    receiver,
    reschedule,
    restarted,
    started,
    stored_states,
)


def test_a_channel_that_began_at_the_end_still_does_after_a_restart():
    world, queue, _work = started()
    world.publish(queue, b"before")
    world.channel(queue, "late")
    world.crash()
    world.publish(world.queue(), b"after")
    assert world.consumer(world.queue().channel("late")).finish_all() == [b"after"]


@pytest.mark.parametrize("is_clock_set", [True, False])
def test_the_ids_of_dead_letters_rise_over_restarts_while_the_clock_stands_still(is_clock_set):
    world, queue, channel = started()
    if not is_clock_set:
        world.wall_us = 1
    world.publish(queue, *jobs(3))
    for _ in range(3):
        taker = world.consumer(channel, 1)
        taker.do(channel.reject, taker.got[0], "bad")
        channel = restarted(world)
    letters = dead_letters(world, channel)
    assert [each.body for each in letters] == jobs(3)
    assert (letters[0].id, letters[2].id) == (1, letters[1].id + 1)


def test_a_result_whose_commit_fails_is_stored_with_the_next():
    world, queue, channel = started()
    world.publish(queue, b"open", b"finished")
    taker = world.consumer(channel)
    world.fail_next = StoreError("the disk is full")
    taker.finish(taker.got[1])
    assert world.consumer(restarted(world)).bodies() == [b"open"]


def test_a_change_is_taken_once_and_only_from_a_partition_of_the_channel():
    world, queue, channel = started()
    world.publish(queue, b"job")
    channel.finish(world.consumer(channel).core, [(1, 1)])
    change = channel.take_change(1)
    assert change.cursor.ack_floor == 1
    channel.give_back(2, change)
    assert (channel.take_change(1), channel.take_change(2)) == (None, None)


@pytest.mark.parametrize("exclusive", [False, True])
def test_a_crash_in_the_only_attempt_makes_a_dead_letter_and_frees_its_key(exclusive):
    world, queue, channel = started(max_attempts=1, exclusive=exclusive)
    world.channel(queue, "idle")  # it keeps the message in the log
    world.publish(queue, b"fatal", b"next", **keyed("k"))
    receiver(world, channel, 1)
    channel = restarted(world)
    assert attempts(receiver(world, channel)) == [(b"next", 1)]
    (letter,) = dead_letters(world, channel)
    assert (letter.body, letter.attempts, reasons(letter)) == (b"fatal", 1, ["its deliveries were used up"])


@pytest.mark.parametrize("rooms", [(10, 10, 10), (10, 1, 10)])
def test_after_each_restart_only_the_first_message_of_a_key_is_in_flight(rooms):
    world, queue, channel = started(exclusive=True)
    for body in (b"a1", b"b1", b"a2", b"b2"):
        world.publish(queue, body, **keyed(body[:1].decode()))
    for room in rooms:
        assert receiver(world, channel, room).bodies() == [b"a1", b"b1"][:room]
        channel = restarted(world)


@pytest.mark.parametrize("ending", ["finish", "requeue"])
def test_a_finished_or_dead_message_leaves_no_state_in_the_store(ending):
    world, queue, channel = started(max_attempts=2)
    world.publish(queue, b"open", b"retried")
    taker = world.consumer(channel)
    taker.requeue(taker.got.pop())
    assert stored_states(world, channel) == [2]
    getattr(taker, ending)(taker.got.pop())
    assert stored_states(world, channel) == []


@pytest.mark.parametrize("filter_text", ["", "body != other"])
def test_first_deliveries_in_order_cost_no_row_also_behind_a_cancelled_message(filter_text):
    world, queue, channel = started(filter_text=filter_text)
    world.publish(queue, b"a", b"cancelled", b"b", b"c")
    reschedule(world, channel, 2, None)
    assert world.consumer(channel).bodies() == [b"a", b"b", b"c"]
    assert stored_states(world, channel) == []


def test_a_message_that_an_urgent_one_has_passed_does_not_keep_it_from_the_cursor():
    world, queue, channel = started()
    world.publish(queue, b"plain")
    world.publish(queue, b"urgent", priority=1)
    world.publish(queue, b"last")
    assert world.consumer(channel).bodies() == [b"urgent", b"plain", b"last"]
    assert stored_states(world, channel) == [2]


class Holder:
    """A consumer that claims messages of the run before."""

    def __init__(self, world):
        self.world, self.channel, self.got = world, restarted(world), []
        world.registry.trace = None  # the recorder knows only the deliveries of its own run
        self.core = ChannelConsumer(
            "holder",
            ConsumerWindow(0, 1 << 30, 60.0),
            on_deliver=lambda runs: self.got.extend(deliveries_of(runs)),
            on_closed=print,
        )
        self.channel.attach(self.core)

    def claims(self, delivery, attempt):
        held = HeldMessage(delivery.message, attempt, self.world.now, is_out=True)
        return self.channel.restore_hold(self.core, delivery.partition, held, self.world.now + 10)


def test_a_restored_hold_keeps_a_message_from_others_until_its_deadline():
    world, queue, channel = started()
    world.publish(queue, b"first", b"retried", b"last", b"unclaimed")
    taker = world.consumer(channel)
    taker.requeue(taker.got.pop(1))
    first, last, _unclaimed, retried = taker.got
    holder = Holder(world)
    assert [holder.claims(first, 1), holder.claims(retried, 2), holder.claims(last, 1)] == [True] * 3
    other = world.consumer(holder.channel)
    assert other.finish_all() == [b"unclaimed"]
    assert holder.channel.finish(holder.core, [(1, 3)]) == []
    world.sleep(10)
    assert attempts(other) == [(b"first", 2), (b"retried", 3)]


def test_a_hold_is_refused_if_it_is_not_the_latest_delivery_of_an_open_message():
    world, queue, channel = started(retention_s=60.0)
    world.publish(queue, b"finished", b"also finished", b"held", b"retried")
    taker = world.consumer(channel)
    finished, also_finished, held, retried = taker.got
    taker.finish(finished, also_finished)
    taker.requeue(retried)
    holder = Holder(world)
    assert [holder.claims(each, 1) for each in (finished, also_finished, retried)] == [False] * 3
    assert [holder.claims(held, 2), holder.claims(held, 1), holder.claims(held, 1)] == [False, True, False]
    assert world.consumer(holder.channel).bodies() == [b"retried"]
