"""The rules by which a channel restores its authors' order, on a real index and with a scripted repair."""

from random import Random

import pytest

from dep2p.protocols.capture.log_index import Floors, LogIndex, Removals, key_of
from dep2p.protocols.capture.position import RUN_SEQNOS
from dep2p.protocols.queues.channel_notes import OrderRecord
from dep2p.protocols.queues.cursor import PartitionCursor
from dep2p.protocols.queues.message import QueuedMessage
from dep2p.protocols.queues.ordering.author_order import AuthorOrder, GapState, OrderUnknownError, StreamLink
from dep2p.protocols.queues.partition_log import LogCache, PartitionLog
from dep2p.protocols.queues.priorities import PriorityIndex
from dep2p.protocols.queues.records import Cursor, PartitionRecord

ANN, BOB = b"a" * 15 + b"r", b"b" * 15 + b"r"


class Scene:
    """A `CapturedLog`, and the part of a channel that reads it."""

    def __init__(self, unknown_share=0.0):
        self.index, self.links, self.got = LogIndex(Removals(Floors())), {}, []
        self.missing, self.late, self.lookups = GapState.AWAITED, 0, 0
        self.gaps, self.vanished, self.removed = [], [], set()
        self._rng, self._unknown_share = Random(0), unknown_share
        log = PartitionLog(1, PartitionRecord(), LogCache(1 << 20), PriorityIndex(None, 0), is_pinned=False)
        self.position = PartitionCursor(log, Cursor(0, 0))
        self.order = AuthorOrder(self, self.position, OrderRecord())

    def store(self, stream, seqno, previous=None, *, is_repaired=False, is_from_client=False):
        seq = self.position.log.visible = len(self.links) + 1
        previous = seqno - 1 if previous is None else previous
        self.links[seq] = StreamLink(seq, stream, seqno, previous, is_from_client, not (previous or is_repaired))
        for run in self.index.runs_of([(seq, stream, seqno, "topic", is_repaired)]):
            self.index.add(run)

    def read(self):
        """Return the seqnos that the channel has taken so far."""
        order, position = self.order, self.position
        order.is_review_due = True
        while True:
            try:
                if seq := order.next_due():
                    is_taken = order.release(None if seq in self.removed else self._message(seq))
                    is_taken &= seq not in self.removed
                elif (seq := position.read) <= position.log.visible:
                    is_taken = not order.holds(self._message(seq))
                    position.read += 1
                else:
                    return [each.seqno for each in self.got]
                self.got += [self.links[seq]] * is_taken
            except OrderUnknownError:
                pass

    def _message(self, seq):
        return QueuedMessage(seq, 0, 0, 0, 0, 0, b"", b"body", b"")

    def _index(self):
        self.lookups += 1
        if self._rng.random() < self._unknown_share:
            raise OrderUnknownError
        return self.index

    def link_of(self, message):
        return self.links[message.seq]

    def gap_before(self, link):
        return self.missing if self._index().has_never_had(key_of(link.stream, link.previous)) else GapState.CLOSED

    def has_unread_before(self, link, start):
        return self._index().has_earlier_from(link.stream, link.seqno, start)

    def next_in_stream(self, stream, seqno, seqs, is_wanted):
        return next((each for each in self._index().places_in(stream, seqno + 1, seqs) if is_wanted(each[0])), None)

    def review_soon(self):
        pass

    def note_gap(self, gap):
        self.gaps.append(gap)

    def note_vanished(self, count):
        self.vanished.append(count)

    def note_late(self):
        self.late += 1


@pytest.mark.parametrize("seed", range(30))
def test_any_order_of_storing_is_read_in_each_authors_order(seed):
    rng, scene = Random(seed), Scene(unknown_share=0.2)
    messages = [(stream, seqno, max(0, seqno - 3)) for stream in (ANN, BOB) for seqno in range(3, 93, 3)]
    runs = [messages[at : at + size] for size in [rng.choice([1, 5])] for at in range(0, len(messages), size)]
    for run in rng.sample(runs, len(runs)):
        for message in run:
            scene.store(*message, is_repaired=True)
        if rng.random() < 0.5:
            scene.read()
    scene.read()
    scene.read()
    for stream in (ANN, BOB):
        assert [each.seqno for each in scene.got if each.stream == stream] == list(range(3, 93, 3))
    assert (scene.late, scene.order.held_items, scene.order.held_bytes, scene.position.is_holding) == (0, 0, 0, False)


def test_a_stream_in_order_needs_the_index_only_for_its_first_message():
    scene = Scene()
    for seqno in range(1, 100):
        scene.store(ANN, seqno)
    assert (scene.read(), scene.lookups) == (list(range(1, 100)), 1)


@pytest.mark.parametrize("previous", [5, 10, 2**64 - 1])
def test_a_false_predecessor_delays_only_its_author_and_only_until_the_copies_were_asked(previous):
    scene = Scene()
    scene.store(ANN, 10, previous)
    scene.store(ANN, 2**64 - 1, 10)
    scene.store(BOB, 1)
    assert 1 in scene.read()
    scene.missing = GapState.MISSING
    assert sorted(scene.read()) == [1, 10, 2**64 - 1]


def test_an_author_that_restarts_with_its_clock_set_back_is_not_reordered():
    scene, high = Scene(), 5 * RUN_SEQNOS
    scene.store(BOB, 2)
    scene.store(BOB, 1, is_repaired=True)
    for seqno, previous in ((high, 0), (high + 1, high), (7, 0), (8, 7)):
        scene.store(ANN, seqno, previous)
    assert (scene.read(), scene.late) == ([1, 2, high, high + 1, 7, 8], 0)


def test_a_repaired_message_of_an_earlier_run_comes_first():
    scene = Scene()
    scene.store(ANN, 5 * RUN_SEQNOS, 0)
    scene.store(ANN, 7, 0, is_repaired=True)
    scene.read()
    assert scene.read() == [7, 5 * RUN_SEQNOS]


@pytest.mark.parametrize("is_from_client", [False, True])
def test_the_backlog_of_mqtt_clients_is_not_late_behind_a_message_of_a_program(is_from_client):
    scene = Scene()
    scene.missing = GapState.MISSING
    scene.store(ANN, 1)
    scene.store(ANN, 3)
    scene.read()
    scene.store(ANN, 2, is_from_client=is_from_client)
    assert (scene.read(), scene.late) == ([1, 3, 2], 0 if is_from_client else 1)


def test_the_cursor_is_holding_until_the_last_hold_has_ended_and_the_held_messages_are_counted():
    scene = Scene()
    order = scene.order
    for stream, seqno in ((ANN, 2), (BOB, 2), (ANN, 3)):
        scene.store(stream, seqno)
    for stream, got, held in ((None, [], 3), (ANN, [1, 2, 3], 1), (BOB, [1, 2, 3, 1, 2], 0)):
        if stream is not None:
            scene.store(stream, 1, is_repaired=True)
        assert scene.read() == got
        assert (scene.position.is_holding, order.held_items, order.held_bytes) == (held > 0, held, held * len(b"body"))
    assert (scene.late, scene.gaps, scene.vanished, order.record.gaps) == (0, [], [], {})


def test_a_release_uncounts_its_message_while_the_rest_of_its_stream_stays_held():
    scene = Scene()
    for seqno in (2, 4, 5):
        scene.store(ANN, seqno)
    assert scene.read() == []
    scene.store(ANN, 1, is_repaired=True)
    assert scene.read() == [1, 2]
    assert (scene.order.held_items, scene.order.held_bytes) == (2, 2 * len(b"body"))


def test_streams_whose_gaps_are_given_up_together_are_released_by_offset():
    scene = Scene()
    for stream, seqno in ((ANN, 2), (BOB, 12), (b"c" * 16, 22), (BOB, 13), (ANN, 3)):
        scene.store(stream, seqno)
    assert scene.read() == []
    scene.missing = GapState.MISSING
    assert scene.read() == [2, 12, 22, 13, 3]


def test_a_review_looks_once_at_each_waiting_stream_also_behind_one_that_is_due():
    scene = Scene()
    scene.store(ANN, 2)
    scene.store(BOB, 2)
    scene.read()
    lookups = scene.lookups
    assert scene.order.next_due() == 0 and scene.lookups == lookups
    scene.store(ANN, 1, is_repaired=True)
    assert not scene.order.holds(scene._message(3))
    scene.position.read += 1
    scene.missing = GapState.MISSING
    assert scene.read() == [2, 2]


def test_a_message_without_an_order_is_never_held():
    scene = Scene()
    scene.links[1] = None
    assert not scene.order.holds(scene._message(1))


def test_a_repeat_of_the_last_message_is_neither_held_nor_late():
    scene = Scene()
    scene.store(ANN, 5, 0)
    assert scene.read() == [5]
    scene.store(ANN, 5, 4)
    scene.store(ANN, 3, 2, is_repaired=True)
    assert scene.read() == [5, 5, 3] and scene.late == 1


@pytest.mark.parametrize("cause", ["removed", "finished"])
def test_a_hold_ends_with_its_only_message_which_has_vanished_if_it_was_removed(monkeypatch, cause):
    scene = Scene()
    scene.store(ANN, 2)
    assert scene.read() == []
    scene.removed.add(1)
    if cause == "removed":
        scene.position.log.removed = scene.position.log.trimmed = 1
    else:
        monkeypatch.setattr(PartitionCursor, "is_done", lambda _cursor, seq: seq == 1)
    assert scene.read() == [] and not scene.position.is_holding
    assert scene.vanished == [1] * (cause == "removed") and (scene.order.held_items, scene.order.held_bytes) == (0, 0)


def test_a_hold_whose_messages_were_all_taken_reports_none_as_vanished():
    scene = Scene()
    for seqno in (2, 3):
        scene.store(ANN, seqno)
    scene.read()
    scene.store(ANN, 1, is_repaired=True)
    scene.position.log.removed = 3
    assert scene.read() == [1, 2, 3] and scene.vanished == []


@pytest.mark.parametrize("gap", [GapState.MISSING, GapState.UNCHECKED])
@pytest.mark.parametrize("is_from_client", [False, True])
def test_a_passed_gap_is_recorded_so_that_its_message_is_late_also_after_a_restart(gap, is_from_client):
    scene = Scene()
    scene.missing = gap
    scene.store(ANN, 3, is_from_client=is_from_client)
    assert scene.read() == [3] and scene.gaps == [gap]
    record = scene.order.record
    assert record.gaps == {ANN + (b"c" if is_from_client else b"p"): (3, 1)}
    assert record.unchecked_until == (gap is GapState.UNCHECKED)
    scene.order = AuthorOrder(scene, scene.position, record)
    scene.store(ANN, 2, is_repaired=True, is_from_client=is_from_client)
    assert scene.read() == [3, 2] and scene.late == 1


def test_a_message_that_was_stored_before_the_gap_was_passed_is_not_late_after_a_restart():
    scene = Scene()
    scene.order.record.gaps[ANN + b"p"] = 3, 1
    scene.store(ANN, 1, is_repaired=True)
    assert scene.read() == [1] and scene.late == 0


def test_only_the_latest_gaps_and_streams_are_remembered(monkeypatch):
    monkeypatch.setattr("dep2p.protocols.queues.ordering.author_order._GAPS_MAX", 2)
    monkeypatch.setattr("dep2p.protocols.queues.ordering.author_order._STREAMS_MAX", 2)
    scene = Scene()
    scene.missing = GapState.MISSING
    for stream in (b"c" * 16, ANN, BOB):
        scene.store(stream, 2)
    scene.read()
    assert list(scene.order.record.gaps) == [ANN + b"p", BOB + b"p"] and list(scene.order._taken) == [ANN, BOB]


def test_a_message_that_names_itself_as_its_predecessor_waits_for_no_copy(monkeypatch):
    scene = Scene()
    monkeypatch.setattr(scene, "gap_before", lambda _link: GapState.AWAITED)
    scene.store(ANN, 5, 5)
    assert scene.read() == [5]
