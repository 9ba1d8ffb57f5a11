"""The leaves of a fleet ask one author at the same moment what they have missed."""

import struct
from contextlib import AsyncExitStack

import pytest
import trio

from dep2p.base.encoding.length_prefixed import encode_length_prefixed
from dep2p.node.pubsub import missed_messages
from dep2p.node.pubsub.missed_messages import PUBLISHED_NAME, MissedMessages
from dep2p.node.realm.interface import MemberEvent
from tests.node.pubsub.fleet import open_fleet


async def command_all(monkeypatch):
    """Let leaf n miss n commands. Return what each has counted, and how many questions they needed together."""
    asked, ask = [], MissedMessages._ask_once
    monkeypatch.setattr(MissedMessages, "_ask_once", lambda *arguments: asked.append(1) or ask(*arguments))
    async with open_fleet(0) as fleet, AsyncExitStack() as stack:
        author, *leaves = [await fleet.add(leaf=True) for _ in range(13)]
        inboxes = [await stack.enter_async_context(leaf.subscribe(f"to.{n}.>")) for n, leaf in enumerate(leaves)]
        await trio.sleep(30)
        hears = [leaf.pubsub().local.on_heard for leaf in leaves]
        for turn in range(len(leaves) + 1):
            for number, leaf in enumerate(leaves):
                is_lost = 0 < turn <= number
                leaf.pubsub().local.on_heard = None if is_lost else hears[number]
                if is_lost or turn in (0, len(leaves)):
                    await author.publish(f"to.{number}.valve", b"open")
            await trio.sleep(1)
        await trio.sleep(90)
        return [inbox.lagged_total for inbox in inboxes], len(asked)


@pytest.mark.long_except("cut")
@pytest.mark.parametrize("batch_bytes", [32_768, 170], ids=["whole", "cut"])
async def test_each_leaf_asks_once_and_gets_its_own_count(autojump_clock, monkeypatch, batch_bytes):
    monkeypatch.setattr(missed_messages, "_BATCH_BYTES_MAX", batch_bytes)
    assert await command_all(monkeypatch) == (list(range(12)), 12)


async def test_only_a_hub_gets_all_answers_to_a_costly_batch(autojump_clock):
    async with open_fleet(1) as fleet:
        leaf, body = fleet.leaves[0], 600 * encode_length_prefixed(struct.pack(">QQ", 0, 1) + b"t.*")
        for asker, author, answers in ((leaf, fleet.hub_of(leaf), 32), (fleet.hub_of(leaf), leaf, 512)):
            answer = await asker.messaging().request(author.peer_id, PUBLISHED_NAME, body, headers={"batch": True})
            assert len(answer) == 16 * answers


async def test_late_news_of_a_new_author_costs_it_no_question_and_its_return_does(autojump_clock, monkeypatch):
    listeners, listen = {}, MissedMessages._on_member
    monkeypatch.setattr(MissedMessages, "_on_member", lambda each, _: listeners.setdefault(each._pubsub, each))
    async with open_fleet(1) as fleet, fleet.hubs[0].subscribe("t"):
        leaf = fleet.leaves[0]
        await trio.sleep(1)
        await leaf.publish("t", b"x")
        await trio.sleep(1)
        for kind, questions in (("joined", 0), ("up", 0), ("down", 0), ("up", 1)):
            listen(listeners[fleet.hubs[0].pubsub()], MemberEvent(kind, leaf.peer_id))
            await trio.sleep(30)
            assert leaf.counters().get("messaging_requests_received", 0) == questions
