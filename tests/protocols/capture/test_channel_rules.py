"""The pure rules for shadows, and for the copy at which workers meet."""

from random import Random

import pytest
from msgspec.structs import replace

from dep2p.protocols.capture import shadows
from dep2p.protocols.capture.meeting import (
    AwaitCopy,
    ChannelQuery,
    ContinueChannel,
    RivalChannels,
    UseChannel,
    meeting_of,
)
from dep2p.protocols.capture.shadows import Shadow, ShadowTable, StoredShadow, next_page, reported_part
from dep2p.protocols.capture.wire import ChannelReport, ChannelTerms, decode, encode
from dep2p.protocols.queues.channel_notes import ChannelRecord
from dep2p.protocols.queues.operations.copies import ChannelPlace, ChannelSighting
from dep2p.protocols.queues.range_set import Ranges


def at(host, lineage="1", **facts):
    return ChannelSighting(lineage=lineage, host=host, log=ord(host), **facts)


def place(host, sighting):
    """The copies were created in the order c, b, a."""
    held = sighting if sighting and sighting.host == host else None
    known = (sighting,) if sighting and not held else ()
    return ChannelPlace(
        capture=">", log=ord(host), created_us=-ord(host), held=held, shadows=known, compared_with=("a", "b", "c")
    )


GONE = at("a", is_gone=True)
MEETINGS = {
    "a new channel": (True, None, {"a": None}, "b", None),
    "a copy that no other has met": (True, None, {"a": None}, "d", AwaitCopy("d", "other")),
    "an absent spare stops nobody": (True, None, {"a": at("a")}, "b", UseChannel("a")),
    "its copy is down": (True, None, {"b": at("a")}, "a", AwaitCopy("a", "home")),
    "one copy has not forgotten it": (True, None, {"b": GONE, "c": at("a")}, "", AwaitCopy("a", "home")),
    "a possible heir is down": (True, "a", {"b": GONE}, "c", AwaitCopy("c", "other")),
    "the oldest copy is first": (True, "a", {"b": GONE, "c": None}, "a", ContinueChannel("1", ["c", "b"])),
    "it has continued": (True, "a", {"b": at("b", moves=1), "c": GONE}, "", UseChannel("b")),
    "its successor is down": (True, "a", {"a": at("a"), "c": at("b", moves=1)}, "b", AwaitCopy("b", "home")),
    "it was deleted just now": (True, None, {"a": None, "b": at("a")}, "", None),
    "two sites": (True, None, {"a": at("a"), "b": at("b", "2")}, "", RivalChannels(["a", "b"])),
    "its own site": (False, "b", {"a": at("a", is_worker=True), "b": at("b", "2")}, "", UseChannel("b")),
    "its own site is down": (False, "b", {"a": at("a", is_worker=True)}, "b", AwaitCopy("b", "home")),
    "another member's channel": (False, "b", {"a": at("a"), "b": at("a")}, "", None),
    "its member's channel": (False, "b", {"a": at("a", is_worker=True), "b": None}, "", UseChannel("a")),
}


@pytest.mark.parametrize(("is_named", "origin", "answers", "silent", "meeting"), MEETINGS.values(), ids=MEETINGS)
def test_where_a_worker_consumes(is_named, origin, answers, silent, meeting):
    places = {host: place(host, each) for host, each in answers.items()}
    assert meeting_of(ChannelQuery("events", "billing", is_named, origin), places, list(silent)) == meeting


class WholeLog:
    visible, removed = 60, 0

    def stored(self, low, high):
        return [(low, high)] if low <= high else []


def terms(host="a", **record):
    return ChannelTerms(name="billing", record=ChannelRecord("1", **record), host=host, log=ord(host))


@pytest.mark.parametrize("seed", range(20))
def test_small_bounds_and_restarts_delay_progress_but_never_skip_a_message(seed, monkeypatch):
    monkeypatch.setattr(shadows, "_STORED_RANGES_MAX", 3)
    monkeypatch.setattr(shadows, "_NEARBY_SEQS", 5)
    rng, seqs, finished = Random(seed), range(1, WholeLog.visible + 1), Ranges()
    own_seqs, shadow = dict(zip(seqs, rng.sample(seqs, len(seqs)), strict=True)), Shadow.begin(terms(), WholeLog())
    for turn in range(80):
        if turn < 60:
            finished.add(rng.choice(seqs))
            shadow = Shadow(decode(encode(shadow.for_storing()), StoredShadow))
            assert len(shadow.pending) <= 3
        reported = Ranges(reported_part(list(finished), 4, turn))
        assert len(reported) <= 4
        while page := next_page(shadow.untranslated(1, reported)):
            shadow.translate(1, reported, page, {each: own_seqs[each] for each in range(page[0], page[1] + 1)})
        assert all(own_seqs[each] in shadow.pending for each in seqs if each not in finished)
    assert shadow.pending.items == len(seqs) - finished.items


@pytest.mark.parametrize(
    ("later", "is_direct", "outcome"),
    [
        (terms("b", moves=2, sought_us=5), True, "kept"),
        (terms("b", moves=0, sought_us=5), True, "ignored"),
        (terms("b", moves=1, sought_us=5), True, "ignored"),
        (terms(moves=1, sought_us=4), False, "ignored"),
        (terms(moves=1, sought_us=4), True, "rebuilt"),
        (terms(moves=1, sought_us=6), False, "rebuilt"),
    ],
    ids=["a move", "a returned copy", "a second heir", "from before a seek", "a restore", "a seek"],
)
def test_what_a_later_report_does_to_a_shadow(later, is_direct, outcome):
    table = ShadowTable(WholeLog(), (), lambda _: True)
    first = table.accept(ChannelReport(terms(moves=1, sought_us=5), []), is_direct=True)
    second = table.accept(ChannelReport(later, []), is_direct=is_direct)
    assert {None: "ignored", first: "kept"}.get(second, "rebuilt") == outcome


def test_only_a_whole_list_deletes_a_shadow_and_no_third_copy_revives_a_dismissed_one():
    table, report = ShadowTable(WholeLog(), (), lambda _: True), ChannelReport(terms(), [])
    table.accept(report, is_direct=True).is_dismissed = True
    assert table.accept(report, is_direct=False) is None
    for is_all in (False, True):
        table.review("a", ord("a"), [], is_all=is_all)
        assert bool(table.shadows) != is_all


@pytest.mark.parametrize("change", [{"is_paused": True}, {"record": ChannelRecord("2")}])
def test_of_the_terms_that_other_copies_pass_on_the_latest_stay(change):
    table, later = ShadowTable(WholeLog(), (), lambda _: True), replace(terms(), stated_us=1, **change)
    for each in (terms(), later, terms()):
        table.accept(ChannelReport(each, []), is_direct=False)
    assert [each.terms for each in table.active()] == [later]
