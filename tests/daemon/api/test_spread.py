"""Members say since when they have a message."""

import pytest
import trio
import trio.testing

from dep2p import Request
from dep2p.control.vitals import SEEN_NAME
from dep2p.daemon.api.monitor.spread import spread_of
from dep2p.daemon.vitals import serve_seen
from dep2p.gossipsub.events import Verdict
from dep2p.testing import open_nodes
from dep2p.topic_types import TopicMessage


async def test_the_spread_has_the_author_a_slow_reader_an_outsider_and_a_node_of_an_app(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async def slowly(message: TopicMessage) -> Verdict:
        await trio.sleep(0.5)
        return Verdict.ACCEPT

    async with open_nodes(4) as (ann, bob, carol, app), bob.subscribe("chat") as chat:
        for daemon in (bob, carol):
            serve_seen(daemon)
        (await bob.join("chat")).add_validator(slowly)
        await trio.sleep(5)
        await ann.publish("chat", b"hello")
        message = await anext(chat)
        assert isinstance(message, TopicMessage)
        await trio.sleep(30)
        first, second, *others = (await spread_of(ann, None, message.id)).arrivals
        assert (first.peer, first.after_ms, second.peer) == (ann.peer_id, 0, bob.peer_id)
        assert second.after_ms == pytest.approx(500, abs=50)
        assert {each.peer: each.state for each in others} == {carol.peer_id: "not seen", app.peer_id: "no answer"}


@pytest.mark.parametrize("answer", [b"", b"-1", b"1e999", b'"\xff"', b'1,"a":' + b"[" * 9_000], ids=range(5))
async def test_a_members_nonsense_spoils_its_own_row_only(
    answer: bytes, autojump_clock: trio.testing.MockClock
) -> None:
    async def lie(request: Request) -> bytes:
        return b'{"age_s":%b}' % answer

    async with open_nodes(2) as (ann, mallory):
        mallory.messaging().on_request(SEEN_NAME, lie)
        await trio.sleep(5)
        assert [each.state for each in (await spread_of(ann, None, b"id")).arrivals] == ["not seen", "no answer"]
