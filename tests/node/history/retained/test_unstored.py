"""A view ends with what the keepers have, also after a write that has only reached the subscribers."""

from collections import deque
from unittest.mock import Mock

import pytest
import trio

from dep2p import CaughtUp, TopicMessage
from dep2p.client.models import FeedInterrupted
from dep2p.client.subscription.retained_values import HeldValues
from dep2p.gossipsub.headers import OwnHeader, message_headers
from dep2p.node.history.retained.write_batches import WriteBatches
from tests.node.history.retained.retained_setup import Chain


async def write_without_commit(node, monkeypatch, values):
    """Publish live, and never ask a keeper, as a node does that is killed in between."""

    async def hang(*_arguments):
        await trio.sleep_forever()

    with monkeypatch.context() as patch:
        patch.setattr(WriteBatches, "put", hang)
        patch.setattr("dep2p.node.history.retained.writing.UnconfirmedValues.add", lambda *_arguments: None)
        for key, body in values.items():
            with trio.move_on_after(1):
                await node.publish(f"prices.{key}", body, retain=True)


@pytest.mark.parametrize("leaf", [False, True])
async def test_a_view_takes_back_what_no_keeper_has_stored(autojump_clock, tmp_path, monkeypatch, caplog, leaf):
    chain = Chain(tmp_path)
    async with chain.open("office") as office, chain.open("shop", office, leaf=leaf) as shop:
        prices = office.values("prices", int)
        await prices.replace({"tea": 1, "jam": 2, "oil": 3})
        async with shop.values("prices", int).follow() as view:
            await trio.sleep(10)
            await prices.set("oil", 4)
            await trio.sleep(1_500)
            assert "takes them back" not in caplog.text
            await write_without_commit(office, monkeypatch, {"tea": b"9", "jam": b"", "new": b"9"})
            assert dict(view) == {"tea": 9, "oil": 4, "new": 9}
            await trio.sleep(1_300 if leaf else 130)
            assert (dict(view), view.is_current) == ({"tea": 1, "jam": 2, "oil": 4}, True)


async def test_a_view_waits_for_an_absent_author_that_may_have_the_only_copy(autojump_clock, tmp_path, monkeypatch):
    chain = Chain(tmp_path)
    async with chain.open("hub") as hub, chain.open("shop", hub) as shop:
        await hub.values("prices", int).set("tea", 1)
        async with shop.values("prices", int).follow() as view:
            async with chain.open("office", hub) as office:
                await trio.sleep(30)
                await write_without_commit(office, monkeypatch, {"new": b"9"})
            await trio.sleep(600)
            assert dict(view) == {"tea": 1, "new": 9}
            async with chain.open("office", hub):
                await trio.sleep(150)
                assert dict(view) == {"tea": 1}


@pytest.mark.parametrize("is_view", [False, True])
async def test_a_clients_view_loses_such_a_value_when_its_daemon_restarts(autojump_clock, monkeypatch, is_view):
    monkeypatch.setattr("dep2p.client.subscription.retained_values.time.monotonic", trio.current_time)
    held, headers = HeldValues(is_view=is_view), message_headers({}, {OwnHeader.RETAIN: 1})
    held.skip_to_news(deque([TopicMessage("prices.new", b"9", None, 1, b"id", None, headers)]))
    await trio.sleep(30)
    held.removals_after(Mock(spec=FeedInterrupted))
    assert [each.topic for each in held.removals_after(CaughtUp(0))] == ["prices.new"] * is_view
