"""A subscriber asks an author once for all its topics."""

import struct
from contextlib import AsyncExitStack

import pytest
import trio

from dep2p.errors import RateLimitedError
from dep2p.node.pubsub.missed_messages import PUBLISHED_NAME, MissedMessages
from dep2p.testing import open_nodes
from tests.node.pubsub.hub_changes_setup import open_site


async def gaps_after_an_outage(count):
    """Return the gap of each of so many topics, 40 s after their subscriber is back."""
    topics = [f"device.{number}" for number in range(count)]
    async with open_site() as site, AsyncExitStack() as stack:
        author = await site.add()
        reader = await site.add(author, leaf=True)
        subscriptions = [await stack.enter_async_context(reader.subscribe(each)) for each in topics]
        await trio.sleep(5)
        for topic in topics:
            await author.publish(topic, b"heard")
        await trio.sleep(1)
        site.network.partition(author.peer_id, reader.peer_id)
        await author.disconnect(reader.peer_id)
        await trio.sleep(1)
        for topic in topics:
            await author.publish(topic, b"missed", on_no_peers="ok")
        await trio.sleep(60)
        site.network.heal()
        await reader.connect(author.listen_addrs()[0])
        await trio.sleep(40)
        return [each.lagged_total for each in subscriptions]


async def test_the_gaps_of_a_hundred_topics_come_together(autojump_clock):
    assert await gaps_after_an_outage(100) == [1] * 100


async def test_an_older_author_that_answers_no_batch_is_asked_for_each_topic(autojump_clock, monkeypatch):
    answer = MissedMessages._answer

    async def answer_singly(self, request):
        return b"" if "batch" in request.headers else await answer(self, request)

    monkeypatch.setattr(MissedMessages, "_answer", answer_singly)
    assert await gaps_after_an_outage(5) == [1] * 5


async def test_the_questions_of_an_older_subscriber_are_paced_without_a_warning(autojump_clock):
    async def ask_for_each_topic():
        for number in range(20):
            await reader.messaging().request(author.peer_id, PUBLISHED_NAME, struct.pack(">QQ", 0, 1) + b"%d" % number)

    async with open_nodes(2) as (author, reader):
        with pytest.raises(RateLimitedError):
            await ask_for_each_topic()
        assert not [name for name in author.counters() if name.startswith("quota_refused")]
