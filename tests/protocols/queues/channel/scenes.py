"""The beginnings and the observations that the tests of a channel share."""

from dep2p.protocols.queues.attributes import encode_options
from dep2p.protocols.queues.failure_history import failures_of
from dep2p.protocols.queues.flow.limits import ChannelLimits, DeliveryPace
from dep2p.protocols.queues.message import decode_row
from tests.protocols.queues.world import Taker, World


def started(*, exclusive=False, filter_text="", **options):
    """Return a world, its queue, and the queue's channel."""
    world = World()
    queue = world.create(**options)
    return world, queue, world.channel(queue, exclusive=exclusive, filter_text=filter_text)


def restarted(world):
    """Crash, and return the channel of the next run."""
    world.crash()
    return world.queue().channel("work")


def jobs(count):
    return [b"%d" % number for number in range(count)]


def keyed(key):
    """Return the options of a publish with a key."""
    return {"key": key, "attributes": encode_options(key=key)}


def limit(channel, **limits):
    channel.pace = DeliveryPace(ChannelLimits(**limits))


class _ForReceivers:
    """An exclusive channel, to which a `Taker` attaches as a simple consumer."""

    def __init__(self, channel):
        self.attach = channel.attach_receiver


def receiver(world, channel, max_in_flight=10):
    """Return a simple consumer of a shared or an exclusive channel."""
    if not channel.is_exclusive:
        return world.consumer(channel, max_in_flight)
    taker = Taker(world, _ForReceivers(channel), "receiver", max_in_flight)
    taker.channel = channel
    return taker


def set_ready(world, count, *takers):
    """Give consumers room, all in the same turn."""
    for each in takers:
        each.channel.set_ready(each.core, count)
    world.settle()


def reschedule(world, channel, seq, delay_s):
    """Give a message of the first partition another delay; None cancels it."""
    (row,) = world.store.scan(1, seq, items_max=1, bytes_max=1 << 20)
    channel.reschedule(1, decode_row(row), delay_s, world.now)
    world.settle()


def attempts(taker):
    return [(each.message.body, each.attempts) for each in taker.got]


def dead_letters(world, channel):
    return world.store.scan_dead_letters(channel.id, 0, items_max=100)


def reasons(letter):
    return [each.reason for each in failures_of(letter.history)]


def stored_states(world, channel):
    """Return the numbers of the messages that cost a row of their own in the store."""
    return [each.seq for each in world.store.load_partition(1).states.get(channel.id, ())]


def recorded_reads(world):
    """Return a list that gets the partition, the first number and the size of each read from the store."""
    reads, scan = [], world.store.scan

    def recorded(partition, from_seq, *, items_max, bytes_max):
        reads.append((partition, from_seq, items_max))
        return scan(partition, from_seq, items_max=items_max, bytes_max=bytes_max)

    world.store.scan = recorded
    return reads
