"""A retained value, or a reliable or captured message, that is too large for one member fails alone."""

import pytest
import trio

from dep2p.errors import Dep2pError
from dep2p.topic_types import HistoryGap
from tests.kinds.sizes.rollout import LARGE, MIB, NOISE, SMALL, around, bodies_within, each_large, refused_of, rollout


async def retain_all(node, bodies):
    for number, body in enumerate(bodies):
        await node.publish(f"state.{number:03}", body, retain=True)


@pytest.mark.parametrize("is_leaf", [False, True], ids=["keeper", "leaf"])
@each_large
async def test_a_retained_value(autojump_clock, large, is_leaf):
    async with rollout() as world:
        await retain_all(await world.add(), around(large))
        low = await world.add(MIB, leaf=is_leaf)
        await trio.sleep(20)
        with trio.fail_after(30):
            assert [each.body for each in await low.retained("state.>")] == SMALL
        assert low.counters()["retained_values_refused_too_large"]


async def test_a_keeper_with_a_very_low_limit_gets_smaller_pages_and_few_large_values(autojump_clock):
    async with rollout() as world:
        high, medium = await world.add(), [NOISE[at : at + 20_000] for at in range(30)]
        await retain_all(high, [*medium, *[LARGE["random"]] * 4])
        low = await world.add(100_000)
        await trio.sleep(20)
        world.cut_off(high)
        await trio.sleep(60)
        assert [each.body for each in await low.retained("state.>")] == medium
        assert refused_of(low)[high.peer_id] < 10


async def site(world, hub_limit, reader_limit):
    """Return two authors, and what a reader gets that is away now."""
    await world.add(hub_limit)
    camera, meter = await world.add(leaf=True), await world.add(leaf=True)
    reader, got = await world.add(reader_limit, leaf=True), []

    @reader.on_message("site.>")
    async def note(message):
        got.append((message.topic, message.body))

    await trio.sleep(15)
    for author in (camera, meter):
        await (await author.publish_reliably("site.hello", b"hello")).wait()
    got.clear()
    world.cut_off(reader)
    await trio.sleep(20)
    return camera, meter, got


def of(topic, got):
    return [body for each, body in got if each == topic]


@each_large
async def test_a_message_that_a_hub_holds(autojump_clock, large, tmp_path):
    async with rollout(tmp_path) as world:
        camera, meter, got = await site(world, 8 * MIB, MIB)
        receipts = []
        for body in around(large):
            receipts.append(await camera.publish_reliably("site.camera", body))
            await meter.publish_reliably("site.meter", body[:10])
        await trio.sleep(5)
        world.network.heal()
        world.cut_off(camera)
        world.cut_off(meter)
        await trio.sleep(120)
        assert of("site.camera", got) == SMALL
        assert len(of("site.meter", got)) == len(SMALL) + 1
        world.network.heal()
        with trio.fail_after(200):
            with pytest.raises(Dep2pError, match=f"{MIB}"):
                await receipts.pop(10).wait()
            for each in receipts:
                await each.wait()
        assert of("site.camera", got) == SMALL


async def test_a_hub_with_the_lower_limit_says_so_and_holds_the_other_lanes(autojump_clock, tmp_path, caplog):
    async with rollout(tmp_path) as world:
        camera, meter, got = await site(world, MIB, 8 * MIB)
        for body in around(LARGE["random"]):
            await camera.publish_reliably("site.camera", body)
            await meter.publish_reliably("site.meter", body[:10])
        await trio.sleep(30)
        hub = world.nodes[0]
        assert hub.counters()["delivery_parcels_refused_too_large"] == 1
        assert camera.counters()["delivery_uploads_refused_too_large"] == 1
        assert f"{hub.peer_id} has {MIB}" in caplog.text
        world.network.heal()
        world.cut_off(camera)
        world.cut_off(meter)
        await trio.sleep(120)
        assert of("site.camera", got) == SMALL[:10]
        assert len(of("site.meter", got)) == len(SMALL) + 1
        world.network.heal()
        await trio.sleep(200)
        assert of("site.camera", got) == around(LARGE["random"])


@each_large
async def test_a_receipt_names_the_limit_and_the_member(autojump_clock, large):
    async with rollout() as world:
        high, low, got = await world.add(), await world.add(MIB), []

        @low.on_notify("news")
        async def note(message):
            got.append(message.body)

        receipts = [await high.send(low.peer_id, "news", body, reliable=True) for body in around(large)]
        with pytest.raises(Dep2pError, match=f"{low.peer_id} has {MIB}"):
            await receipts.pop(10).wait()
        for each in receipts:
            await each.wait()
        assert got == SMALL
        assert refused_of(low) == {high.peer_id: 1}


@pytest.mark.parametrize(
    "reading", [{"since_s": 600.0}, {"durable": "archive", "since_s": 600.0}], ids=["history", "durable"]
)
@each_large
async def test_a_captured_message(autojump_clock, large, reading):
    async with rollout() as world:
        high = await world.add()
        await high.queues.of().create("copy", {"capture": "site.>"})
        await trio.sleep(2)
        for body in around(large):
            await high.publish("site.camera", body, on_no_peers="ok")
        await trio.sleep(2)
        low = await world.add(MIB)
        async with low.subscribe("site.>", **reading) as messages:
            found = await bodies_within(30, messages)
        assert [each for each in found if isinstance(each, bytes) and len(each) < 10] == SMALL
        assert large in found or any(isinstance(each, HistoryGap) for each in found)


@each_large
async def test_a_subscription_is_told_of_a_reliable_publish_that_its_node_has_refused(autojump_clock, large):
    async with rollout() as world:
        high, low = await world.add(), await world.add(MIB)
        async with low.subscribe("news") as messages:
            await trio.sleep(5)
            with pytest.raises(Dep2pError, match=f"{low.peer_id} has {MIB}"):
                await (await high.publish_reliably("news", large)).wait()
            await high.publish_reliably("news", b"next")
            gap, body = await bodies_within(10, messages)
        assert (gap.count, body) == (1, b"next")
        assert refused_of(low) == {high.peer_id: 1}
