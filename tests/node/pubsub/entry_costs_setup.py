"""What `test_entry_costs.py` shares with other tests."""

import math
from statistics import fmean, median

import trio

from dep2p import MemberTerms, RightSet


async def count_missed_replies(web, *, users, bytes_per_s=math.inf):
    """Serve 50 web requests a second. The far member may not publish their replies, and is awaited all the same."""
    await web.add_users(users)
    await web.app.governance().rotate()
    await web.app.governance().admit(web.far.peer_id, MemberTerms(rights=RightSet.parse("subscribe:>,publish:news")))
    await trio.sleep(30)
    web.network.far_bytes_per_s, arrivals = bytes_per_s, []

    async def serve(topic):
        arrivals.append(await web.gets_first(web.near.publish, topic))

    async with trio.open_nursery() as nursery:
        for number in range(300):
            nursery.start_soon(serve, f"result.{number}")
            await trio.sleep(0.02)
    return arrivals.count(False)


async def median_request_s(web):
    """Each web request subscribes to its result, and asks a worker on the LAN that takes 20 ms."""
    times_s = []

    @web.near.on_notify("job")
    async def work(job):
        await trio.sleep(0.02)
        await web.near.publish(job.body.decode(), b"42")

    async def serve(topic):
        began_s = trio.current_time()
        with trio.fail_after(20):
            async with web.app.subscribe(topic) as results:
                await web.app.notify(web.near.peer_id, "job", topic.encode())
                await anext(results)
        times_s.append(trio.current_time() - began_s)

    async with trio.open_nursery() as nursery:
        for number in range(20):
            nursery.start_soon(serve, f"result.{number}")
            await trio.sleep(0.2)
    return median(times_s)


async def bystander_costs(web, users, bytes_per_s=math.inf):
    """Five visitors come and go each second. Return the far member's bytes a second, its slowest ping, and the mean
    time of an entry."""

    @web.far.on_request("ping")
    async def answer(_request):
        return b""

    await web.add_users(users)
    await web.app.request(web.far.peer_id, "ping", b"")
    web.network.far_bytes, web.network.far_bytes_per_s = 0, bytes_per_s
    entries_s, pings_s = [], []

    async def ping():
        began_s = trio.current_time()
        await web.app.request(web.far.peer_id, "ping", b"", timeout_s=100)
        pings_s.append(trio.current_time() - began_s)

    async def visit(topic):
        began_s = trio.current_time()
        async with web.app.subscribe(topic):
            entries_s.append(trio.current_time() - began_s)
            await trio.sleep(0.03)

    async with trio.open_nursery() as nursery:
        for number in range(40):
            nursery.start_soon(visit, f"visitor.{number}")
            await trio.sleep(0.2)
            nursery.start_soon(ping)
        carried = web.network.far_bytes / 8
    return carried, max(pings_s), fmean(entries_s)
