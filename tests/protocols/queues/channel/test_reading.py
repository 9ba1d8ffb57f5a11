"""How far a channel reads ahead, and which pages it asks the store for. The window is tiny here."""

import pytest

from dep2p.protocols.queues import channel as channel_module
from tests.protocols.queues.channel.scenes import (
    jobs,
    keyed,
    recorded_reads,
    reschedule,
    restarted,
    set_ready,
    started,
)
from tests.protocols.queues.world import World

WINDOW_ITEMS = 6


@pytest.fixture(autouse=True)
def _tiny_window(monkeypatch):
    monkeypatch.setattr(channel_module, "_WINDOW_ITEMS", WINDOW_ITEMS)


def looked_at(channel):
    return [channel.position(each).read - 1 for each in channel.queue.partition_ids]


@pytest.mark.parametrize("priority", [0, 1])
@pytest.mark.parametrize("partitions", [1, 2, 3, 6])
def test_the_partitions_share_the_window_equally(partitions, priority):
    world, queue, channel = started(partitions=partitions)
    for _ in range(partitions):
        world.publish(queue, *jobs(20), priority=priority, settle=False)
    world.settle()
    channel.wake()
    world.settle()
    assert looked_at(channel) == [WINDOW_ITEMS // partitions] * partitions


def test_only_ready_messages_take_a_place_in_the_window():
    world, queue, channel = started(filter_text="body != other", ttl_s=10.0)
    queue.set_paused(True)
    world.publish(queue, b"expired")
    world.sleep(10)
    world.publish(queue, b"other")
    world.publish(queue, b"later", delay_s=5.0)
    world.publish(queue, *jobs(20))
    queue.set_paused(False)
    world.settle()
    assert looked_at(channel) == [3 + WINDOW_ITEMS]


def test_a_window_of_cancelled_messages_does_not_hide_the_next():
    world, queue, channel = started()
    world.publish(queue, *jobs(WINDOW_ITEMS + 2))
    for seq in range(1, WINDOW_ITEMS + 1):
        reschedule(world, channel, seq, None)
    assert world.consumer(channel, 2).bodies() == jobs(WINDOW_ITEMS + 2)[-2:]


def test_a_restarted_channel_reads_nothing_until_a_consumer_has_room():
    world, queue, _channel = started()
    world.publish(queue, *jobs(3))
    reads = recorded_reads(world)
    taker = world.consumer(restarted(world), 0)
    assert reads == []
    set_ready(world, 1, taker)
    assert (taker.finish_all(), len(reads)) == (jobs(3), 1)


def test_two_channels_that_miss_the_same_page_ask_for_it_once():
    world, queue, _channel = started()
    world.channel(queue, "other")
    world.publish(queue, *jobs(3))
    world.crash()
    takers = [world.consumer(each, 0) for each in world.queue().channels.values()]
    reads = recorded_reads(world)
    set_ready(world, 5, *takers)
    assert ([each.bodies() for each in takers], len(reads)) == ([jobs(3)] * 2, 1)


def test_with_a_small_cache_queues_read_one_after_the_other():
    world = World(cache_bytes=100_000)
    for name in "abc":
        world.channel(world.create(name))
        world.publish(world.queue(name), name.encode())
    world.crash()
    takers = [world.consumer(world.queue(name).channel("work"), 0) for name in "abc"]
    for each in takers:
        each.channel.set_ready(each.core, 1)
    (read,) = world.registry.pump(world.now, world.wall_us)
    world.registry.loaded(read, world.store.scan(read.partition, 1, items_max=1, bytes_max=read.bytes_max))
    world.settle()
    assert [each.bodies() for each in takers] == [[b"a"], [b"b"], [b"c"]]


def test_urgent_messages_beyond_the_window_come_once_and_by_priority(monkeypatch):
    monkeypatch.setattr(channel_module, "_SHARE_ITEMS", 2)
    world, queue, channel = started()
    world.publish(queue, *jobs(10))
    world.publish(queue, *[b"later"] * 5, priority=9, delay_s=50.0)
    world.publish(queue, b"low", priority=1)
    world.publish(queue, b"high", priority=2)
    assert world.consumer(channel, 1).finish_all() == [b"high", b"low", *jobs(10)]


def test_an_urgent_message_beyond_the_window_passes_one_of_a_lower_priority_and_no_other():
    world, queue, channel = started()
    world.publish(queue, *jobs(WINDOW_ITEMS), priority=2)
    world.publish(queue, b"low", priority=1)
    world.publish(queue, b"same", priority=2)
    world.publish(queue, b"high", priority=3)
    taker = world.consumer(channel, 1)
    assert taker.finish_all() == [b"high", *jobs(WINDOW_ITEMS), b"same", b"low"]


@pytest.mark.parametrize("priority", [1, 2])
def test_messages_that_outrank_no_ready_one_are_not_read(priority):
    world, queue, channel = started()
    world.publish(queue, *jobs(WINDOW_ITEMS), priority=2)
    world.publish(queue, b"later", priority=priority, delay_s=50.0)
    assert (world.consumer(channel, 1).bodies(), channel.deferred) == ([b"0"], 0)


@pytest.mark.parametrize(("count", "between", "named"), [(1, 0, 1), (2, 40, 2), (70, 4, 64), (70, 3, 0)])
def test_stored_urgent_messages_are_read_by_their_numbers_unless_they_fill_a_page(count, between, named):
    world, queue, channel = started()
    world.publish(queue, *jobs(10))
    for _ in range(count):
        world.publish(queue, b"urgent", priority=1)
        if between:
            world.publish(queue, *jobs(between))
    seqs = tuple(11 + each * (between + 1) for each in range(count))
    world.registry.cache.drop(queue.logs[1], seqs)
    reads, loaded = [], world.registry.loaded
    world.registry.loaded = lambda read, rows: reads.append((read.from_seq, read.seqs)) or loaded(read, rows)
    assert world.consumer(channel, 1).bodies() == [b"urgent"]
    assert reads == [(11, seqs[:named])]


def test_the_page_of_a_ready_message_is_read_before_one_further_ahead():
    world, queue, channel = started()
    world.publish(queue, *jobs(3), **keyed("k"))
    queue.set_paused(True)
    world.publish(queue, b"unread")
    world.registry.cache.drop(queue.logs[1], [1, 4])
    taker, reads = world.consumer(channel), recorded_reads(world)
    queue.set_paused(False)
    world.settle()
    assert (taker.bodies(), reads) == ([*jobs(3), b"unread"], [(1, 1, 1_024)])
