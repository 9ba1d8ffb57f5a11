"""Each change of state of a consumer that follows its channel, with stand-ins for the copies."""

from contextlib import asynccontextmanager
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from dep2p.errors import (
    ChannelNotFoundError,
    Dep2pError,
    PeerNotFoundError,
    QueueAccessError,
    QueueConsumerClosedError,
    StreamClosedError,
)
from dep2p.node.queues.following.consumer import FollowingConsumer, open_following
from dep2p.node.queues.following.locator import RETRY_S
from dep2p.node.queues.types import SubscribeOptions
from dep2p.protocols.capture.meeting import ChannelQuery

QUERY = ChannelQuery("events", "billing", is_named=True)
LOST = StreamClosedError("the link has ended")


def home_at(host, log=7, *, is_held=True, starts_over=False, capture="shop.>"):
    place = SimpleNamespace(log=log, capture=capture) if log else None
    held = SimpleNamespace(lineage=f"of {host}") if is_held else None
    return SimpleNamespace(host=host, place=place, held=held, starts_over=starts_over)


class CopyConsumer(Mock):
    """A consumer at one copy. It records all calls that it does not define."""

    def begin(self, host, options):
        self.host, self.options, self.max_in_flight, self.is_closed = host, options, options.max_in_flight, False
        self.queue, self.channel = QUERY.queue, QUERY.channel
        self.give, self._taken = trio.open_memory_channel(10)
        return self

    async def receive(self, items_max):
        if isinstance(item := await self._taken.receive(), Exception):
            raise item
        return [item, items_max]

    async def aclose(self):
        self.is_closed = True
        self.give.send_nowait(QueueConsumerClosedError("closed at its copy"))


class Copies:
    """The locator, and the brokers that it finds. ``home`` may be the error of a search."""

    def __init__(self, nursery, home):
        self.home, self.start_soon = home, nursery.start_soon
        self.away, self.queries, self.opened, self.refusals = set(), [], [], []

    def may_answer(self, host):
        return host not in self.away

    async def patiently(self, _query):
        return self.home

    async def locate(self, query):
        self.queries.append(query)
        if isinstance(self.home, Exception):
            raise self.home
        return self.home

    def broker_at(self, host):
        async def open_consumer(_queue, _channel, options):
            if self.refusals:
                raise self.refusals.pop()
            self.opened.append(CopyConsumer().begin(host, options))
            return self.opened[-1]

        return SimpleNamespace(open_consumer=open_consumer)

    async def rounds(self, count=1):
        """Return the number of searches in so many rounds."""
        before = len(self.queries)
        await trio.sleep(count * RETRY_S)
        return len(self.queries) - before

    async def move_unnoticed(self, home):
        """Let the search in the background find a move, while the program does not receive."""
        self.home = home
        self.away.add(self.opened[-1].host)
        await self.rounds()


@asynccontextmanager
async def following(home=None, **options):
    with trio.fail_after(100 * RETRY_S):  # so closing must end the search
        async with trio.open_nursery() as nursery:
            copies = Copies(nursery, home or home_at("ann"))
            consumer = await open_following(copies, QUERY, SubscribeOptions(max_in_flight=5, **options))
            await trio.sleep(RETRY_S / 2)
            yield consumer, copies
            await consumer.aclose()
    assert all(each.is_closed for each in copies.opened)


async def error_of(consumer):
    with pytest.raises(Dep2pError) as raised:
        await consumer.receive()
    return raised.value


async def test_a_queue_that_is_no_capture_is_not_followed(autojump_clock):
    async with following(home_at("ann", capture="")) as (consumer, copies):
        assert [consumer] == copies.opened and not consumer.options.creates_once


@pytest.mark.parametrize("from_start", [False, True])
@pytest.mark.parametrize("starts_over", [False, True])
async def test_a_channel_that_starts_over_is_read_from_the_start(autojump_clock, caplog, from_start, starts_over):
    async with following(home_at("ann", starts_over=starts_over), from_start=from_start) as (_, copies):
        assert (copies.opened[0].options.from_start, copies.opened[0].options.creates_once) == (
            from_start or starts_over,
            True,
        )
    assert ("starts over at the oldest message on ann" in caplog.text) == starts_over


async def test_all_calls_and_notices_pass_through(autojump_clock):
    async with following() as (consumer, copies):
        (present,) = copies.opened
        assert set(vars(consumer)) >= {"queue", "channel", "is_exclusive", "sealing"}
        assert (consumer.holder(), consumer.partitions, consumer.max_in_flight) == (present, present.partitions, 5)
        for name, count in {"receive_nowait": 0, "settle": 1, "holds": 3, "scope": 1, "limit_s": 1}.items():
            assert getattr(consumer, name)(*range(count)) is getattr(present, name).return_value
            getattr(present, name).assert_called_once_with(*range(count))
        for name, count in {"write_results": 0, "drop": 1, "give_up": 2, "set_ready": 1}.items():
            getattr(consumer, name)(*range(count))
            getattr(present, name).assert_called_once_with(*range(count))
        present.confirm = AsyncMock()
        assert await consumer.confirm([]) is present.confirm.return_value
        for name, given in {"on_lost": (), "on_recall": (), "on_revoke": (3,)}.items():
            getattr(present, name)(*given)  # nobody listens yet
            setattr(consumer, name, listener := Mock())
            getattr(present, name)(*given)
            listener.assert_called_once_with(*given)


async def test_it_searches_only_while_its_home_is_in_doubt(autojump_clock):
    async with following(home_at("ann", None, is_held=False)) as (consumer, copies):
        assert (consumer.log_id, copies.queries) == (0, [QUERY._replace(origin="ann", lineage="")])
        assert await copies.rounds(3) == 0
        copies.home = home_at("ann", 9)
        copies.away.add("ann")
        assert await copies.rounds(3) == 3
        copies.away.clear()
        assert await copies.rounds(3) == 1, "a copy that returns may have been replaced"
        assert (consumer.log_id, copies.queries[-1].lineage, len(copies.opened)) == (9, "of ann", 1)


async def test_a_home_that_has_not_got_its_channel_back_keeps_what_is_known_of_it(autojump_clock):
    async with following() as (consumer, copies):
        assert not copies.queries
        await copies.move_unnoticed(home_at("ann", 8, is_held=False))
        await copies.rounds()
        assert (consumer.log_id, copies.queries[-1].lineage, len(copies.opened)) == (7, "of ann", 1)


async def test_a_failing_search_goes_on_and_logs_each_change_once(autojump_clock, caplog):
    async with following() as (_, copies):
        for home in (PeerNotFoundError("two"), PeerNotFoundError("one"), home_at("ann"), PeerNotFoundError("one")):
            await copies.move_unnoticed(home)
            copies.away.clear()
            assert await copies.rounds(2) == (2 if isinstance(home, Exception) else 1)
    assert caplog.messages == [f"a worker waits: {each}" for each in ("two", "one", "one")]


@pytest.mark.parametrize(
    ("home", "failure"),
    [(home_at("bob", 8), LOST), (home_at("ann", 8), LOST), (home_at("ann"), ChannelNotFoundError("gone"))],
    ids=["moved", "replaced", "deleted"],
)
async def test_after_a_failure_it_goes_on_at_the_channels_home_at_once(autojump_clock, home, failure):
    async with following() as (consumer, copies), trio.open_nursery() as nursery:

        async def deliver():
            await trio.sleep(RETRY_S / 10)
            copies.opened[1].give.send_nowait("job")

        consumer.on_moved, consumer.on_lost, copies.home = Mock(), Mock(), home
        copies.opened[0].give.send_nowait(failure)
        nursery.start_soon(deliver)
        assert await consumer.receive(3) == ["job", 3]
        first, second = copies.opened
        assert (first.is_closed, second.host, second.options.max_in_flight) == (True, home.host, 0)
        assert (consumer.holder(), consumer.log_id, consumer.on_moved.call_count) == (second, home.place.log, 1)
        second.set_ready.assert_called_once_with(5)
        second.on_lost()
        assert consumer.on_lost.called and await copies.rounds(3) == 0


async def test_only_the_next_receive_changes_to_a_successor(autojump_clock):
    async with following() as (consumer, copies):
        await copies.move_unnoticed(home_at("bob", 8))
        first, second = copies.opened
        consumer.set_ready(2)
        assert (consumer.holder(), consumer.log_id, await copies.rounds(3)) == (first, 7, 0)
        assert not first.set_ready.called and not second.set_ready.called
        second.give.send_nowait("job")
        assert (await consumer.receive())[0] == "job"
        second.set_ready.assert_called_once_with(2)


async def test_a_successor_that_cannot_be_opened_is_tried_again_while_receive_waits(autojump_clock):
    async with following() as (consumer, copies):
        copies.refusals += [PeerNotFoundError("not yet")] * 2
        await copies.move_unnoticed(home_at("bob", 8))
        consumer.set_ready(2)
        assert not copies.opened[0].set_ready.called
        with trio.move_on_after(3 * RETRY_S):
            await consumer.receive()
        assert consumer.holder() is copies.opened[1]


async def test_a_failure_that_is_no_move_is_final(autojump_clock):
    async with following() as (consumer, copies):
        copies.opened[0].give.send_nowait(LOST)
        assert [await error_of(consumer) for _ in range(2)] == [LOST, LOST]
        copies.away.add("ann")
        assert await copies.rounds(3) == 0


async def test_without_the_right_to_search_it_reads_on_until_its_copy_fails(autojump_clock):
    async with following() as (consumer, copies):
        await copies.move_unnoticed(denial := QueueAccessError("no right"))
        assert await copies.rounds(3) == 0
        consumer.set_ready(2)
        copies.opened[0].set_ready.assert_called_once_with(2)
        for item in ("job", LOST):
            copies.opened[0].give.send_nowait(item)
        assert (await consumer.receive())[0] == "job"
        assert (await error_of(consumer), await copies.rounds(3)) == (denial, 0)


async def test_a_consumer_that_ends_on_a_move_names_the_new_home(autojump_clock):
    async with following(ends_on_move=True) as (consumer, copies):
        await copies.move_unnoticed(home_at("bob", 8))
        assert "has moved to bob" in str(await error_of(consumer)) and len(copies.opened) == 2


@pytest.mark.parametrize("state", ["consuming", "searching", "found"])
async def test_closing_ends_a_receive_in_each_state(autojump_clock, state):
    async with following() as (consumer, copies), trio.open_nursery() as nursery:

        async def close():
            await trio.sleep(RETRY_S / 10)
            await consumer.aclose()

        assert isinstance(consumer, FollowingConsumer)
        if state == "searching":
            copies.home = PeerNotFoundError("nobody answers")
            copies.opened[0].give.send_nowait(LOST)
        if state == "found":
            await copies.move_unnoticed(home_at("bob", 8))
            await consumer.aclose()
            await copies.rounds()
        nursery.start_soon(close)
        expected = {"consuming": "closed", "searching": str(LOST), "found": "has moved"}[state]
        assert expected in str(await error_of(consumer))


async def test_a_failure_before_the_search_has_begun_waits_for_it(autojump_clock):
    first = SimpleNamespace(receive=AsyncMock(side_effect=LOST), **dict.fromkeys(("queue", "channel", "sealing")))
    first.max_in_flight, first.is_exclusive = 1, False
    with trio.move_on_after(RETRY_S) as waited:
        await FollowingConsumer(None, QUERY, SubscribeOptions(), home_at("ann"), first).receive()
    assert waited.cancelled_caught
