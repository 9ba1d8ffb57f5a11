"""A view ends with what the keepers have, also after a write that has only reached the subscribers."""

import random
from collections import deque
from unittest.mock import Mock

import pytest
import trio

from dep2p import CaughtUp, TopicMessage
from dep2p.base.limits import Limits
from dep2p.client.models import FeedInterrupted
from dep2p.client.subscription.retained_values import HeldValues
from dep2p.gossipsub.headers import OwnHeader, message_headers
from dep2p.node.history.retained.write_batches import WriteBatches
from dep2p.testing import MemoryNetwork
from tests.node.history.capture.capture_setup import isolate
from tests.node.history.retained.retained_setup import Chain, kept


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


async def set_behind_a_backlog(pictures_from, count, writer, view):
    """Set a price whose live message is far ahead of its stored copy."""
    for number in range(count):
        await pictures_from.publish(f"cam.{number}", random.Random(number).randbytes(40_000), retain=True)
    await writer.values("prices", int).set("tea", 2)
    while view["tea"] != 2:
        await anext(view.changes())


async def test_a_view_keeps_a_value_that_a_leaf_on_a_thin_link_has_yet_to_hand_in(autojump_clock, tmp_path, caplog):
    chain = Chain(tmp_path, MemoryNetwork(latency_s=0.3, bytes_per_s=8_000))
    async with chain.open("office") as office:
        await office.values("prices", int).set("tea", 1)
        async with (
            chain.open("shop", office, is_dialable=False, leaf=True) as shop,
            office.values("prices", int).follow() as view,
            shop.values("prices", int).follow(),
        ):
            await trio.sleep(60)
            await set_behind_a_backlog(shop, 60, shop, view)
            await trio.sleep(100)
            assert (kept(office)["prices.tea"], view["tea"]) == (b"1", 2) and "takes them back" not in caplog.text


async def test_a_view_keeps_a_value_that_only_an_absent_keeper_has(autojump_clock, tmp_path):
    chain = Chain(tmp_path, MemoryNetwork(latency_s=0.1, bytes_per_s=50_000))
    async with (
        chain.open("relay", limits=Limits(retained_items_max=0)) as relay,
        chain.open("office", relay) as office,
        chain.open("a", relay, is_dialable=False) as a,
        chain.open("b", relay, is_dialable=False) as b,
        chain.open("laptop", office, leaf=True) as laptop,
    ):
        await trio.sleep(30)
        await laptop.values("prices", int).set("tea", 1)
        async with a.values("prices", int).follow() as view:
            await trio.sleep(60)
            await set_behind_a_backlog(office, 50, laptop, view)
            isolate(chain.network, office, [relay, a, b, laptop])
            await trio.sleep(300)
            assert (kept(a)["prices.tea"], view["tea"], view.is_current) == (b"1", 2, True)


@pytest.mark.parametrize("is_view", [False, True])
async def test_a_clients_view_loses_such_a_value_when_its_daemon_restarts(autojump_clock, monkeypatch, is_view):
    monkeypatch.setattr("dep2p.client.subscription.retained_values.time.monotonic", trio.current_time)
    held, headers = HeldValues(is_view=is_view), message_headers({}, {OwnHeader.RETAIN: 1})
    held.skip_to_news(deque([TopicMessage("prices.new", b"9", None, 1, b"id", None, headers)]))
    await trio.sleep(30)
    held.removals_after(Mock(spec=FeedInterrupted))
    assert [each.topic for each in held.removals_after(CaughtUp(0))] == ["prices.new"] * is_view
