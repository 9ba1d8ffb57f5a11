"""A keeper behind a router gets its copy in the background, and its link stays usable."""

import random

import trio

from dep2p.base.limits import Limits
from dep2p.testing import MemoryNetwork
from tests.daemon.mqtt.world import Site
from tests.node.history.capture.capture_setup import isolate
from tests.node.history.retained.retained_setup import Chain, kept, read, service


async def test_a_thin_link_slows_neither_writes_nor_requests(autojump_clock, tmp_path):
    chain = Chain(tmp_path, MemoryNetwork(latency_s=0.3, bytes_per_s=8_000))
    async with chain.open("office") as office:
        await office.publish("first", b"1", retain=True)

        @office.on_request("ping")
        async def ping(request):
            return b"pong"

        async with chain.open("shop", office, is_dialable=False) as shop:
            await trio.sleep(60)
            with trio.fail_after(2):
                for number in range(20):
                    await office.publish(f"cam.{number}", random.Random(number).randbytes(20_000), retain=True)
            with trio.fail_after(120):
                while kept(shop) != kept(office):
                    assert await shop.request(office.peer_id, "ping", b"", timeout_s=8) == b"pong"


async def test_shops_turn_to_each_other_only_without_the_office(autojump_clock, tmp_path):
    chain = Chain(tmp_path)
    async with (
        chain.open("relay", limits=Limits(retained_items_max=0)) as relay,
        chain.open("office", relay) as office,
        chain.open("a", relay, is_dialable=False) as a,
        chain.open("b", relay, is_dialable=False) as b,
    ):
        await trio.sleep(60)
        await office.publish("tea", b"1", retain=True)
        await trio.sleep(60)
        assert kept(b) and b.peer_id not in service(a)._kept[1]._chosen
        isolate(chain.network, office, [relay, a, b])
        await trio.sleep(180)
        await a.publish("tea", b"2", retain=True)
        await trio.sleep(60)
        assert kept(b) == await read(relay) == {"tea": b"2"}


async def test_a_write_still_waits_for_a_broker_behind_a_router(autojump_clock, tmp_path):
    chain = Chain(tmp_path, MemoryNetwork(latency_s=0.1))
    async with chain.open("office") as office:
        await office.publish("tea", b"1", retain=True)
        async with chain.open("shop", office, is_dialable=False) as shop:
            await trio.sleep(60)
            async with Site(shop).running():
                await trio.sleep(60)
                await office.publish("tea", b"2", retain=True)
                assert kept(shop) == {"tea": b"2"}
