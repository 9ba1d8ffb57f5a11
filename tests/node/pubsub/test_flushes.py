"""The rules of a flush, against neighbours that answer when the test says so. test_first_message.py has real ones."""

from collections import Counter
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
import trio

from dep2p.gossipsub.rpc import Extent, ReaderReport, Rpc, Watch
from dep2p.node.pubsub.flushes import Flushes

TIMEOUT_S = 2.0
pytestmark = pytest.mark.usefixtures("autojump_clock")


class Around:
    """All that `Flushes` sees of its node: the links, the interest, the uplink and the tables."""

    def __init__(self, *peers):
        self.known = {each: neighbour(each) for each in peers}
        self.greeted, self.told, self.asking, self.older = set(peers), set(peers), set(), set()
        self.is_held, self.counters, self.neighbours, self.sent = False, Counter(), self, []
        self.has_contact, self.tables_arrive = trio.Event(), trio.Event()
        self.flushes = Flushes(self, self, self, self.sent.append)

    def answers_flushes(self, peer):
        return peer not in self.older

    def has_greeted(self, peer):
        return peer in self.greeted

    def is_told(self, peer):
        return peer in self.told

    def is_asking(self, peer):
        return peer in self.asking

    def hubs(self):
        return []

    def timeout_s(self, *_):
        return TIMEOUT_S

    async def first_contact(self):
        await self.has_contact.wait()

    async def flush(self, _peer):
        await self.tables_arrive.wait()

    def asked(self):
        return [each.peers[0] for each in self.sent if each.rpc.watches]

    async def answer(self, peer):
        name = [each.rpc.watches[0].topic for each in self.sent if each.peers == (peer,)][-1]
        assert self.flushes.receive(peer, Rpc(reports=(ReaderReport(name, ()),)))
        await trio.sleep(0.1)


def about(seconds):
    """The virtual clock also advances a little with each step of a task."""
    return pytest.approx(seconds, abs=0.05)


def neighbour(peer):
    return SimpleNamespace(peer=peer, stream=object(), inbound=[], is_overdue=False, awaited_s=0.0, flushed_round=0)


@asynccontextmanager
async def flushing(around):
    """Yield a list that gets the result of a flush, once that has ended."""
    results = []

    async def flush():
        results.append(await around.flushes.with_all())

    async with trio.open_nursery() as nursery:
        nursery.start_soon(flush)
        await trio.sleep(0.1)
        yield results
        nursery.cancel_scope.cancel()


async def test_a_flush_asks_each_neighbour_once_and_ends_with_the_last_answer():
    around = Around("ann", "bob")
    wanted = around.flushes.next_round
    async with flushing(around) as results:
        await around.answer("ann")
        assert not results and not around.flushes.has_reached_all(wanted)
        await around.answer("bob")
        assert results == [about(0.2)]
    assert sorted(around.asked()) == ["ann", "bob"]
    assert around.flushes.has_reached_all(wanted) and not around.flushes.has_reached_all(around.flushes.next_round)
    around.known["cat"] = neighbour("cat")
    around.told.add("cat")
    assert not around.flushes.has_reached_all(wanted)


async def test_a_flush_waits_for_a_starting_nodes_first_contact_and_for_the_tables():
    around = Around("ann")
    around.flushes.tables = around
    async with flushing(around) as results:
        assert not around.asked()
        around.has_contact.set()
        await trio.sleep(0.1)
        await around.answer("ann")
        assert not results
        around.tables_arrive.set()
        await trio.sleep(0.1)
        assert results


@pytest.mark.parametrize("has_published", [False, True])
async def test_a_leaf_is_woken_only_if_it_has_published(has_published):
    around = Around("leaf")
    around.flushes.tables, around.told, around.asking = around, set(), {"leaf"} if has_published else set()
    around.has_contact.set()
    async with flushing(around) as results:
        assert around.asked() == ["leaf"] * has_published
        assert results == [None] * (not has_published)


@pytest.mark.parametrize("is_older", [False, True])
async def test_a_neighbour_is_awaited_until_its_greeting_and_an_older_one_no_longer(is_older):
    around = Around("ann")
    around.greeted, around.older = set(), {"ann"} if is_older else set()
    async with flushing(around) as results:
        assert not results and not around.asked()
        around.greeted.add("ann")
        await trio.sleep(0.1)
        assert (bool(results), around.asked()) == (is_older, ["ann"] * (not is_older))


async def test_a_question_is_repeated_on_a_stream_that_has_moved():
    around = Around("ann")
    async with flushing(around):
        around.known["ann"].stream = None
        await trio.sleep(0.2)
        assert around.asked() == ["ann"]
        around.known["ann"].stream = object()
        await trio.sleep(0.2)
        assert around.asked() == ["ann", "ann"]


@pytest.mark.parametrize("cause", ["the neighbour has gone", "a full subscription holds all reading"])
async def test_a_flush_ends_without_blame_when_no_answer_can_come(cause):
    around = Around("ann")
    ann = around.known["ann"]
    async with flushing(around) as results:
        if cause == "the neighbour has gone":
            around.known.clear()
        else:
            around.is_held = True
        await trio.sleep(0.1)
        assert results
    assert (ann.flushed_round, ann.is_overdue) == (0, False)


async def test_a_silent_neighbour_is_asked_but_not_awaited_until_it_answers_again(caplog):
    around = Around("ann")
    wanted = around.flushes.next_round
    assert await around.flushes.with_all() == about(TIMEOUT_S)
    assert (around.flushes.overdue(), around.counters["flushes_unanswered"]) == (["ann"], 1)
    assert "ann has not confirmed" in caplog.text and around.flushes.has_reached_all(wanted)
    assert await around.flushes.with_all() == about(0)
    assert around.asked() == ["ann", "ann"]
    await around.answer("ann")
    assert await around.flushes.with_all() == about(TIMEOUT_S)


@pytest.mark.parametrize("cause", ["older", "without a greeting"])
async def test_a_silent_neighbour_that_cannot_read_a_question_gets_none(cause):
    around = Around("ann")
    around.older, around.greeted = ({"ann"}, {"ann"}) if cause == "older" else (set(), set())
    around.known["ann"].is_overdue = True
    await around.flushes.with_all()
    assert not around.asked()


async def test_cancelled_waits_add_up_to_one_timeout():
    around = Around("ann")
    await trio.sleep(0.3)
    for _ in range(3):
        with trio.move_on_after(0.5):
            await around.flushes.with_all()
    assert await around.flushes.with_all() == about(TIMEOUT_S - 1.5)


async def test_one_flush_settles_the_subscriptions_that_did_not_wait():
    flushes = Around().flushes
    assert not flushes.is_owed
    for _ in range(2):
        flushes.owe()
        assert flushes.is_owed
        await flushes.settle()
        assert not flushes.is_owed


QUESTION, REAL_WATCH = Watch("$dep2p/heard/7", Extent.NONE), Watch("chat", Extent.NONE)


async def test_a_question_is_answered_under_its_name():
    around = Around("ann")
    assert around.flushes.receive("ann", Rpc(watches=(QUESTION,)))
    assert [(each.peers, each.rpc) for each in around.sent] == [
        (("ann",), Rpc(reports=(ReaderReport(QUESTION.topic, ()),)))
    ]


@pytest.mark.parametrize(
    "rpc",
    [
        Rpc(),
        Rpc(watches=(REAL_WATCH,)),
        Rpc(watches=(QUESTION, REAL_WATCH)),
        Rpc(watches=(QUESTION,), reports=(ReaderReport("chat", ()),)),
        Rpc(watches=(QUESTION,), paused=True),
    ],
    ids=["empty", "a watch", "and a watch", "and a report", "and a pause"],
)
async def test_any_other_rpc_is_left_to_the_rest_of_the_node(rpc):
    around = Around("ann")
    assert not around.flushes.receive("ann", rpc)
    assert not around.sent
