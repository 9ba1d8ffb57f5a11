"""Messages that a channel leaves out, or holds back for an earlier one of their author."""

import pytest

from dep2p.protocols.queues.attributes import encode_options
from dep2p.protocols.queues.message import NewMessage, author_mark
from dep2p.protocols.queues.ordering.author_order import GapState, StreamLink
from tests.protocols.queues.channel.scenes import attempts, dead_letters, keyed, receiver, restarted, started


def test_filtered_messages_are_counted_and_finished_without_a_consumer():
    world, queue, channel = started(filter_text="body = wanted")
    world.publish(queue, b"other", b"wanted", b"another")
    assert (channel.counts["filtered"], channel.depth, channel.next_in_line()) == (2, 1, [(1, 2)])


def test_a_filter_applies_to_a_consumer_that_is_waiting():
    world, queue, channel = started(filter_text="body = wanted")
    taker = world.consumer(channel)
    world.publish(queue, b"other", b"wanted")
    assert taker.bodies() == [b"wanted"]


def test_a_filtered_message_does_not_hold_up_its_key():
    world, queue, channel = started(filter_text="body = wanted", exclusive=True)
    world.publish(queue, b"other", b"wanted", **keyed("k"))
    assert receiver(world, channel).bodies() == [b"wanted"]


def test_a_replay_for_another_channel_does_not_hold_up_its_key():
    world, queue, channel = started(exclusive=True)
    other = world.channel(queue, "other")
    rejecting, taker = world.consumer(other), receiver(world, channel)
    world.publish(queue, b"replayed", **keyed("k"))
    assert taker.finish_all() == [b"replayed"]
    rejecting.do(other.reject, rejecting.got[0], "bad")
    queue.replay(other, dead_letters(world, other)[0], lambda _publish: None, world.wall_us)
    world.publish(queue, b"next", **keyed("k"))
    assert taker.finish_all() == [b"next"]


def test_a_channel_gets_no_repaired_message_from_before_its_beginning():
    world, queue, channel = started(capture="news")
    queue.begin_at(channel, 1_000)
    for first_us in (1, 999, 1_000, 1_001):
        world.publish(queue, b"%d" % first_us, attributes=encode_options(headers={"$dep2p/first-stored": first_us}))
    world.publish(queue, b"direct", **keyed("news"))
    assert world.consumer(channel).bodies() == [b"1000", b"1001", b"direct"]


@pytest.mark.parametrize("is_traced", [True, False])
@pytest.mark.parametrize("is_waiting", [True, False])
def test_the_messages_of_a_removed_member_are_dropped_and_counted(is_waiting, is_traced):
    world, queue, channel = started()
    if not is_traced:
        world.registry.trace = None
    removed, member = author_mark("", "removed"), author_mark("", "member")
    world.registry.dropped_authors[removed] = None
    taker = world.consumer(channel) if is_waiting else None
    for body, author in ((b"a", member), (b"b", removed), (b"c", removed), (b"d", member)):
        queue.publish([NewMessage(body)], lambda _publish: None, wall_us=world.wall_us, author=author)
    world.settle()
    assert (taker or world.consumer(channel)).finish_all() == [b"a", b"d"]
    assert (channel.counts["dropped_author_removed"], queue.items) == (2, 0)
    ended = [event[3:] for event in world.trace.events if event[0] == "dropped"]
    assert ended == [(2, "its author was removed"), (3, "its author was removed")] * is_traced


class OneAuthor:
    """A `CapturedLog` whose bodies are one author's seqnos. Other bodies have no order."""

    def __init__(self):
        self.places = {}

    def link_of(self, message):
        if not message.body.isdigit():
            return None
        seqno = int(message.body)
        self.places[seqno] = message.seq
        return StreamLink(message.seq, b"author", seqno, seqno - 1)

    def gap_before(self, link):
        return GapState.AWAITED if link.previous and link.previous not in self.places else GapState.CLOSED

    def has_unread_before(self, link, start):
        return False

    def next_in_stream(self, stream, seqno, seqs, is_wanted):
        later = sorted(each for each, seq in self.places.items() if each > seqno and seq in seqs and is_wanted(seq))
        return (self.places[later[0]], later[0]) if later else None

    def review_soon(self):
        pass


def test_a_channel_of_a_capture_passes_over_an_early_message_and_returns_to_it():
    world, queue, channel = started(capture="news", exclusive=True)
    log = OneAuthor()
    queue.captured_logs = lambda _channel: log
    taker = receiver(world, channel)
    world.publish(queue, b"2", b"unordered")
    assert (taker.finish_all(), channel.held_back) == ([b"unordered"], (1, 1))
    world.publish(queue, b"1")
    assert (taker.finish_all(), channel.held_back) == ([b"1", b"2"], (0, 0))


def test_a_closed_gap_releases_held_messages_before_the_rest_of_their_stream_is_passed_over():
    world, queue, channel = started(capture="news", exclusive=True)
    queue.captured_logs = lambda _channel: OneAuthor()
    world.publish(queue, b"2", b"1", b"3", b"4", b"5", b"unordered")
    assert receiver(world, channel).finish_all() == [b"1", b"2", b"3", b"4", b"5", b"unordered"]


def test_an_early_message_has_lost_no_attempt_after_later_deliveries_and_a_restart():
    world, queue, channel = started(capture="news", exclusive=True)
    queue.captured_logs = lambda _channel: OneAuthor()
    receiver(world, channel)
    world.publish(queue, b"2", b"unordered")
    assert attempts(receiver(world, restarted(world))) == [(b"2", 1), (b"unordered", 2)]
