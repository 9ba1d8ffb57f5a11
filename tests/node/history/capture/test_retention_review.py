"""Each decision of the review below a copy's retention, with scripted copies."""

from types import SimpleNamespace as Fake

import pytest
import trio

from dep2p.errors import ProtocolError
from dep2p.node.history.capture.live_first import LONG_JOB_ITEMS
from dep2p.node.history.capture.repairing import missed_by_retention
from dep2p.node.history.capture.repairing.missed_by_retention import FinishedRound, MissedByRetention
from dep2p.node.history.capture.sources import PATIENCE_S
from dep2p.protocols.capture.log_index import key_of

RELIABLE, PLAIN = b"a" * 15 + b"r", b"a" * 15 + b"p"
BEGIN_US = 5


def key(seqno, stream=RELIABLE):
    return key_of(stream, seqno)


class Scene:
    """This copy has a channel, and has reviewed the other log up to offset 10. It has never had a message."""

    def __init__(self):
        self.had, self.forgotten, self.floors = set(), set(), {}
        self.copies, self.reviewed = ["other"], 10
        self.fetched, self.listed, self.losses, self.rests = [], [], [], []
        self.queue = Fake(
            name="events",
            channels={"early": BEGIN_US, "late": BEGIN_US + 1},
            begin_us=lambda channel: channel,
            options=Fake(capture="shop.>", capture_last=False),
            notes={},
            set_note=lambda name, value: self.queue.notes.update({name: value or b""}),
            is_deleted=False,
        )
        index = Fake(
            has_had_key=lambda each: each in self.had,
            has_never_had=lambda each: each not in self.had | self.forgotten,
            removals=Fake(floors=Fake(seqnos=self.floors, covers=lambda low, _high: low in self.floors)),
        )
        self.copy = Fake(
            index=index,
            is_building=False,
            paged=self._paged,
            reviewed_until=lambda _peer, _log: self.reviewed,
            note_reviewed=lambda _peer, _log, end: setattr(self, "reviewed", end),
        )
        history = Fake(copy=self.copy, pace=Fake(rest=self._rest))
        self.missed = MissedByRetention(self.queue, history, self.losses.append)

    async def _paged(self, function, *arguments):
        return function(*arguments)

    async def _rest(self, _began_s, count):
        self.rests.append(count)

    @property
    def gaps(self):
        return self.queue.notes.get("gaps", b"")

    async def bring(self, *pairs):
        """An author brings messages, each given as its seqno and that of its predecessor."""
        await self.missed.note_gaps([Fake(seqno=seqno.to_bytes(8), headers=previous) for seqno, previous in pairs])

    async def review(self, gained=(), *, end=20, count=0, removed=(), is_cut=False, page_size=100, peer="other", **on):
        """``gained`` has the other log's keys from offset 11 on. ``on`` names the round's flags that are true."""

        async def list_keys(first, last):
            self.listed.append(first)
            until = min(last, first + page_size - 1)
            return {each: seq for seq, each in enumerate(gained, 11) if first <= seq <= until}, until

        async def read_after(_after):
            return Fake(removed=[(0, stream, seqno) for stream, seqno in removed], is_cut=is_cut)

        async def fetch(seqs, since_us):
            self.fetched.append((seqs, since_us))

        flags = "follows_break", "has_removed_since", "has_refused_expired", "has_third_copy", "is_any_apart"
        state = Fake(log=1, end=end, messages=Fake(count=count))
        calls = {"list_keys": list_keys, "read_after": read_after, "fetch": fetch}
        return await self.missed.review(
            FinishedRound(peer=peer, state=state, **calls, **dict.fromkeys(flags, False) | on)
        )

    async def is_loss_after_waiting(self):
        await trio.sleep(PATIENCE_S)
        await self.review(end=self.reviewed or 0)
        return bool(self.losses)


@pytest.fixture
def scene(monkeypatch):
    made = Scene()
    monkeypatch.setattr(missed_by_retention, "compared_with", lambda _queue: made.copies)
    monkeypatch.setattr(missed_by_retention, "stream_of", lambda _message: RELIABLE)
    monkeypatch.setattr(missed_by_retention, "previous_in_pattern", lambda previous, _pattern: previous)
    return made


async def test_each_missing_predecessor_is_stored_once_up_to_a_bound(autojump_clock, scene, monkeypatch):
    monkeypatch.setattr(missed_by_retention, "_GAPS_MAX", 3)
    scene.had.add(key(1_003))
    await scene.bring((1_001, 0), (1_002, 1_001), (1_004, 1_003), (1_006, 1_005), (1_008, 1_007))
    await scene.bring((1_008, 1_007), (1_010, 1_009), (1_012, 1_011))
    assert scene.gaps == key(1_005) + key(1_007) + key(1_009)


@pytest.mark.parametrize(
    "change",
    [
        lambda scene: scene.queue.channels.clear(),
        lambda scene: scene.copies.clear(),
        lambda scene: setattr(scene.queue.options, "capture_last", True),
        lambda scene: setattr(scene.copy, "is_building", True),
        lambda scene: setattr(scene.queue, "is_deleted", True),
    ],
    ids=["no channel", "no other copy", "last values", "no index", "deleted"],
)
async def test_no_gap_is_stored_where_it_could_not_be_used(autojump_clock, scene, change):
    change(scene)
    await scene.bring((2, 1))
    assert scene.queue.notes == {}


async def test_a_queue_of_last_values_reviews_nothing(autojump_clock, scene):
    scene.queue.options.capture_last = True
    assert await scene.review([key(1)], has_removed_since=True) == 0
    assert (scene.listed, scene.reviewed) == ([], 10)


@pytest.mark.parametrize(
    ("has_channel", "has_floors", "copies", "flag", "is_listed"),
    [
        (True, False, 1, "has_removed_since", True),
        (True, False, 1, "has_refused_expired", True),
        (True, True, 1, "follows_break", False),
        (False, True, 1, "has_removed_since", False),
        (False, True, 1, "has_third_copy", True),
        (False, True, 2, "follows_break", True),
        (True, False, 2, "has_third_copy", False),
    ],
)
async def test_the_other_log_is_listed_only_if_repair_may_have_left_something_out(
    autojump_clock, scene, has_channel, has_floors, copies, flag, is_listed
):
    scene.copies *= copies
    scene.floors.update({key(0): None} if has_floors else {})
    if not has_channel:
        scene.queue.channels.clear()
    assert await scene.review([key(1)], **{flag: True}) == 11 * is_listed
    assert scene.fetched == [([11], BEGIN_US)] * (is_listed and has_channel)
    assert scene.reviewed == 20


@pytest.mark.parametrize(("reviewed", "listed"), [(None, [1]), (10, [11]), (1_000, []), (1_001, [1])])
async def test_the_list_begins_after_the_reviewed_part_or_anew_after_a_restore(autojump_clock, scene, reviewed, listed):
    scene.reviewed = reviewed
    assert await scene.review(end=1_000, page_size=1_000, has_removed_since=True) == 0
    assert (scene.listed, scene.fetched) == (listed, [])


@pytest.mark.parametrize(
    ("reviewed", "count", "left_out", "fetched"),
    [
        (None, LONG_JOB_ITEMS + 1, 20, []),
        (None, LONG_JOB_ITEMS, 11, [([11], None)]),
        (10, LONG_JOB_ITEMS + 1, 11, [([11], BEGIN_US)]),
    ],
)
async def test_a_first_review_keeps_to_the_retention_and_leaves_a_long_log_out(
    autojump_clock, scene, reviewed, count, left_out, fetched
):
    scene.reviewed = reviewed
    assert await scene.review([key(1)], count=count, has_removed_since=True) == left_out
    assert scene.fetched == fetched


async def test_only_reliable_messages_that_were_never_here_are_fetched_page_by_page(autojump_clock, scene):
    scene.had, scene.forgotten = {key(1), key(6)}, {key(3)}
    gained = [key(1), key(2), key(3), key(4), key(5, PLAIN), key(6)]
    assert await scene.review(gained, page_size=3, has_removed_since=True) == 15
    assert scene.fetched == [([12], BEGIN_US), ([14], BEGIN_US)]
    assert (scene.listed, scene.rests) == ([11, 14, 17, 20], [3, 3, 0, 0])


async def test_a_list_that_does_not_advance_is_an_error(autojump_clock, scene):
    with pytest.raises(ProtocolError):
        await scene.review(page_size=0, has_removed_since=True)


@pytest.mark.parametrize("but", ["", "no channel", "no break", "first", "plain"])
async def test_a_message_that_this_copy_may_have_missed_in_a_break_is_a_loss(autojump_clock, scene, but):
    doubtful = key(1, PLAIN if but == "plain" else RELIABLE)
    scene.forgotten.add(doubtful)
    scene.floors[key(0)] = None
    scene.reviewed = None if but == "first" else 10
    if but == "no channel":
        scene.queue.channels.clear()
    await scene.review([doubtful], has_third_copy=True, follows_break=but != "no break")
    assert await scene.is_loss_after_waiting() == (not but)


@pytest.mark.parametrize("but", ["", "no channel", "no break", "first", "nothing gained", "plain", "had"])
async def test_a_message_that_the_other_copy_has_removed_in_a_break_is_a_loss(autojump_clock, scene, but):
    scene.reviewed = {"first": None, "nothing gained": 20}.get(but, 10)
    scene.forgotten.update([key(1)] * (but == "had"))
    if but == "no channel":
        scene.queue.channels.clear()
    await scene.review(removed=[(PLAIN if but == "plain" else RELIABLE, 1)], follows_break=but != "no break")
    assert await scene.is_loss_after_waiting() == (not but)


@pytest.mark.parametrize("is_cut", [False, True])
async def test_a_stored_gap_is_a_loss_if_the_other_log_was_cut(autojump_clock, scene, is_cut):
    await scene.bring((2, 1))
    await scene.review(is_cut=is_cut, follows_break=True)
    assert await scene.is_loss_after_waiting() == is_cut


@pytest.mark.parametrize("is_brought", [False, True])
async def test_a_missing_message_is_awaited_for_a_while_and_reported_once(autojump_clock, scene, is_brought):
    await trio.sleep(100)
    await scene.review(removed=[(RELIABLE, 1)], follows_break=True)
    await trio.sleep(PATIENCE_S - 1)
    await scene.review()
    assert (scene.losses, scene.reviewed) == ([], 10)
    if is_brought:
        scene.had.add(key(1))
    else:
        await trio.sleep(1)
    for _ in range(2):
        await scene.review()
        assert (len(scene.losses), scene.reviewed) == (not is_brought, 20)


@pytest.mark.parametrize("has_third_copy", [False, True])
async def test_only_a_third_copy_can_still_bring_a_message_below_what_was_removed_here(
    autojump_clock, scene, has_third_copy
):
    scene.floors[key(1)] = None
    await scene.review(removed=[(RELIABLE, 1)], follows_break=True, has_third_copy=has_third_copy)
    assert bool(scene.losses) != has_third_copy


async def test_the_watched_messages_are_bounded(autojump_clock, scene, monkeypatch):
    monkeypatch.setattr(missed_by_retention, "_DOUBTED_MAX", 3)
    for seqnos in ((1, 2), (3, 4)):
        await scene.review(removed=[(RELIABLE, each) for each in seqnos], follows_break=True)
    scene.had.update(map(key, (1, 2)))
    await scene.review()
    assert scene.reviewed == 10
    scene.had.add(key(3))
    assert not await scene.is_loss_after_waiting()


@pytest.mark.parametrize("but", ["", "a third copy is apart", "another copy is in doubt"])
async def test_the_stored_gaps_end_with_a_review_that_leaves_no_doubt(autojump_clock, scene, but):
    await scene.bring((2, 1))
    if but == "another copy is in doubt":
        await scene.review(removed=[(RELIABLE, 7)], follows_break=True, peer="third")
    await scene.review(is_any_apart=but == "a third copy is apart")
    assert scene.gaps == key(1) * bool(but)
