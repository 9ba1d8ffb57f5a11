"""Shared values: what a write refuses, and what a view shows, also offline."""

import random
from decimal import Decimal
from typing import Annotated

import pydantic
import pytest
import trio

from dep2p import InvalidBodyError, Limits, MessageTooLargeError, PeerNotFoundError, SealedContentError, SealedNames
from dep2p.calls.state import view as view_module
from dep2p.testing import MemoryNetwork, open_nodes
from tests.node.history.capture.capture_setup import isolate
from tests.node.history.retained.retained_setup import Chain, kept, service
from tests.node.pubsub.nodes import until


async def changes_of(view, wait_s=30):
    found = []
    with trio.move_on_after(wait_s):
        async for change in view.changes():
            found.append((change.key, change.value))
    return sorted(found)


@pytest.mark.parametrize("leaf", [True, False])
async def test_a_view_gets_differences_works_offline_and_catches_up(autojump_clock, tmp_path, leaf):
    chain = Chain(tmp_path)
    async with chain.open("office") as office:
        prices = office.values("prices", int)
        await prices.replace({"tea": 120, "milk": 90, "jam": 300})
        await office.values("other").set("x", b"1")
        async with chain.open("shop", office, leaf=leaf) as shop, shop.values("prices", int).follow() as view:
            assert (view, view.is_current) == ({"tea": 120, "milk": 90, "jam": 300}, True)
            await trio.sleep(10)
            done = await prices.replace({"tea": 125, "milk": 90, "1.5l": 7})
            assert (done.added, done.changed, done.deleted, done.unchanged) == (("1.5l",), ("tea",), ("jam",), 1)
            assert await changes_of(view) == [("1.5l", 7), ("jam", None), ("tea", 125)]
            assert ("other.x" in kept(shop)) != leaf
        await prices.delete("milk")
    async with chain.open("shop", office, leaf=leaf) as shop, shop.values("prices", int).follow() as view:
        assert (view, view.is_current) == ({"tea": 125, "milk": 90, "1.5l": 7}, False)
        async with chain.open("office") as office:
            await shop.connect(office.listen_addrs()[0])
            await until(lambda: view.is_current, within_s=120)
            assert view == {"tea": 125, "1.5l": 7}
        await until(lambda: not view.is_current, within_s=120)


@pytest.mark.parametrize("leaf", [True, False])
async def test_a_first_load_travels_once_and_is_awaited_while_it_moves(autojump_clock, tmp_path, leaf):
    chain, sent = Chain(tmp_path, MemoryNetwork(latency_s=0.05, bytes_per_s=80_000)), []
    post = chain.network.post
    chain.network.post = lambda one, other, deliver, size=0: sent.append(size) or post(one, other, deliver, size)
    values = {str(number): random.Random(number).randbytes(20_000) for number in range(80)}
    async with chain.open("office") as office:
        await office.values("pictures").update(values)
        async with chain.open("shop", office, leaf=leaf) as shop, shop.values("pictures").follow() as view:
            assert view.is_current and view == values
            await trio.sleep(60)
    assert sum(sent) < (1.2 if leaf else 1.5) * 80 * 20_000  # two keepers may ask each other for one page twice


@pytest.mark.parametrize("leaf", [True, False])
async def test_ignorance_is_no_empty_view(autojump_clock, tmp_path, leaf):
    chain = Chain(tmp_path)
    async with chain.open("office") as office, office.values("prices").follow() as view:
        assert (view, view.is_current) == ({}, True)
    async with chain.open("shop", office, leaf=leaf) as shop:
        prices = shop.values("prices", int)
        for call in (prices.follow().__aenter__, lambda: prices.get("tea"), lambda: prices.replace({"tea": 1})):
            with pytest.raises(PeerNotFoundError):
                await call()


async def test_values_without_their_key_raise(autojump_clock, monkeypatch):
    async with open_nodes(2, sealed=SealedNames(topics=["prices.>"])) as (office, shop):
        await office.values("prices", int).set("tea", 1)

        def refuse(*_):
            raise SealedContentError("no key")

        monkeypatch.setattr(type(shop.membership().sealer), "open", refuse)
        prices = shop.values("prices", int)
        for call in (prices.follow().__aenter__, lambda: prices.get("tea"), lambda: prices.replace({"jam": 1})):
            with pytest.raises(SealedContentError):
                await call()


async def test_a_value_that_comes_before_its_key_is_read_when_the_key_has_come(autojump_clock, monkeypatch):
    async with open_nodes(2, sealed=SealedNames(topics=["prices.>"])) as (office, shop):
        await office.values("prices", int).set("tea", 1)
        sealer, key_at_s = type(shop.membership().sealer), trio.current_time() + 1
        opened = sealer.open

        def open_later(*arguments):
            if trio.current_time() < key_at_s:
                raise SealedContentError("no key yet")
            return opened(*arguments)

        monkeypatch.setattr(sealer, "open", open_later)
        monkeypatch.setattr(sealer, "awaits_key", lambda *_: trio.current_time() < key_at_s)
        async with shop.values("prices", int).follow() as view:
            assert (view, view.is_current) == ({"tea": 1}, True)


async def test_a_wrong_write_is_refused_before_anything_is_written(autojump_clock):
    async with open_nodes(1) as (node,):
        prices = node.values("prices", int)
        await prices.set("tea", 1)
        wrong = [({}, ValueError), ({"b": "1,20"}, InvalidBodyError), ({"b": ""}, ValueError), ({5: 1}, TypeError)]
        for values, error in [*wrong, *(({key: 1}, ValueError) for key in ("", "*", "a.>", "x" * 1_020))]:
            with pytest.raises(error):
                await prices.replace(values and {"a": 1, **values})
        with pytest.raises(MessageTooLargeError):
            await node.values("prices").replace({"a": b"1", "b": bytes(Limits().message_bytes_max)})
        assert kept(node) == {"prices.tea": b"1"}
        for name in ("", "a.b", "*", ">", "folders"):
            with pytest.raises(ValueError, match="name"):
                node.values(name)


async def test_expired_and_mistyped_values_leave_the_view(autojump_clock):
    async with open_nodes(2) as (office, shop):
        prices = office.values("prices", int)
        await prices.set("offer", 1, expiry_s=100)
        await prices.update({"tea": 2, "lasting": 3})
        await prices.set("lasting", 3, expiry_s=100)
        assert (await prices.update({"lasting": 3})).changed == ("lasting",)
        async with shop.values("prices", int).follow() as view:
            await office.values("prices", str).set("tea", "free")
            assert await changes_of(view, 50) == [("tea", None)]
            assert (view, list(view.invalid)) == ({"offer": 1, "lasting": 3}, ["tea"])
            assert await changes_of(view, 60) == [("offer", None)]
            await prices.set("tea", 4)
            assert (await changes_of(view), view.invalid) == ([("tea", 4)], {})


async def test_unread_changes_merge_and_a_passing_key_leaves_none(autojump_clock):
    async with open_nodes(1) as (node,), (prices := node.values("prices", int)).follow() as view:
        changes = view.changes()
        with trio.move_on_after(1):
            await anext(changes)
        for number in range(5):
            await prices.set("tea", number)
            await prices.set(f"passing{number}", number)
            await prices.delete(f"passing{number}")
        await trio.sleep(1)
        assert (await anext(changes)).value == 4
        assert await changes_of(view) == []
    assert await anext(changes, None) is None


async def test_replace_compares_with_the_own_copy_when_nobody_answers(autojump_clock, tmp_path):
    chain = Chain(tmp_path)
    async with chain.open("office") as office, chain.open("shop", office) as shop:
        prices = office.values("prices", int)
        await prices.replace({"tea": 1, "jam": 2})
        await until(lambda: service(office)._keepers.announced())
        isolate(chain.network, shop, [office])
        await trio.sleep(120)
        began_s = trio.current_time()
        assert (await prices.replace({"tea": 1})).deleted == ("jam",)
        assert trio.current_time() - began_s >= view_module.PATIENCE_S


async def test_following_adds_to_the_scope_of_mqtt(autojump_clock, tmp_path):
    chain = Chain(tmp_path)
    async with chain.open("office") as office, chain.open("shop", office, leaf=True) as shop:
        for topic in ("prices.tea", "lamp", "door", "other"):
            await office.publish(topic, b"1", retain=True)
        service(shop).keep(["lamp"])
        async with shop.values("prices").follow():
            service(shop).keep(["lamp", "door"])
            await office.publish("prices.jam", b"1", retain=True)
            await trio.sleep(30)
        assert set(kept(shop)) == {"prices.tea", "prices.jam", "lamp", "door"}


async def test_get_gives_an_unconfirmed_answer_only_when_allowed(autojump_clock, tmp_path):
    chain = Chain(tmp_path)
    async with chain.open("office") as office, chain.open("shop", office) as shop:
        await office.values("prices", int).set("tea", 1)
        await until(lambda: kept(shop))
        prices = shop.values("prices", int)
        assert await prices.get("tea") == 1
        isolate(chain.network, shop, [office])
        for key in ("tea", "jam"):
            with pytest.raises(PeerNotFoundError, match="allow_old=True"):
                await prices.get(key)
        assert [await prices.get(key, allow_old=True) for key in ("tea", "jam")] == [1, None]


async def test_a_decimal_is_a_number_with_all_its_digits(autojump_clock, tmp_path):
    async with Chain(tmp_path).open("office") as office:
        await office.values("prices", Decimal).set("tea", Decimal("1.20"))
        assert kept(office) == {"prices.tea": b"1.20"}
        assert await office.values("prices", float).get("tea") == 1.2
        assert str(await office.values("prices", Decimal).get("tea")) == "1.20"


async def test_a_decimal_with_a_pydantic_constraint_is_not_rounded(autojump_clock, tmp_path):
    async with Chain(tmp_path).open("office") as office:
        rates = office.values("rates", Annotated[Decimal, pydantic.Field(gt=0)])
        await rates.set("ether", Decimal("1.234567890123456789"))
        assert await rates.get("ether") == Decimal("1.234567890123456789")
