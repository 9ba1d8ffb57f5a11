"""Only the `create` that makes a capture waits for other members."""

import trio

from tests.node.delivery.daemons import at_a_site

CAPTURE = {"capture": "shop.>"}


async def seconds_of(call):
    began_s = trio.current_time()
    await call
    return trio.current_time() - began_s


async def distant_members(site):
    hub, near, far = [await site.daemon() for _ in range(3)]
    site.network.latency_s = 0.15
    for each in (near, far):
        await each.connect(hub)
    await trio.sleep(20)
    return hub, near, far


@at_a_site
async def test_a_repeated_create_waits_for_nobody(site):
    hub, near, far = await distant_members(site)
    async with hub.client() as web, near.client() as other:
        here, there = web.queues.of("team"), other.queues.at(hub.host.peer_id)
        await here.create("events", CAPTURE)
        await there.create("plain")
        await trio.sleep(5)
        assert await seconds_of(here.create("events", CAPTURE)) < 0.1
        assert await seconds_of(there.create("events", CAPTURE)) < await seconds_of(there.create("plain")) + 0.1
        site.network.partition(hub.host.peer_id, far.host.peer_id)
        assert await seconds_of(here.create("events", CAPTURE)) < 0.1
    await hub.restart(0)
    async with hub.client() as web:
        assert await seconds_of(web.queues.of("team").create("events", CAPTURE)) < 0.1


@at_a_site
async def test_a_create_that_timed_out_does_not_delay_the_next(site):
    hub, _, _ = await distant_members(site)
    async with hub.client() as web:
        with trio.move_on_after(0.2):
            await web.queues.of("team").create("events", CAPTURE)
        await trio.sleep(1)
        assert await seconds_of(web.queues.of("team").create("events", CAPTURE)) < 0.1


@at_a_site
async def test_a_remote_create_beside_a_frozen_member_succeeds_and_holds_up_no_other_call(site):
    hub, near, far = await distant_members(site)
    async with near.client() as web, trio.open_nursery() as nursery:
        there = web.queues.at(hub.host.peer_id)
        await there.create("plain")
        usual_s = await seconds_of(there.create("plain"))
        site.network.partition(hub.host.peer_id, far.host.peer_id)
        nursery.start_soon(there.create, "events", CAPTURE)
        await trio.sleep(0.5)
        assert await seconds_of(there.create("plain")) < usual_s + 0.1
