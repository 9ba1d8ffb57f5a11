"""Every transfer finishes over a thin link: without repeats, with its bytes crossing about once, and without costing a
small request or the connection beside it."""

import itertools
from contextlib import suppress

import pytest
import trio

from dep2p import Dep2pError
from dep2p.testing import run_seeded
from tests.simulation.thin_links.ways import WAYS
from tests.simulation.thin_links.world import bodies, thin_world

SIZES = {"small": (600, 2_000), "large": (2, 1_000_000)}
UNMET = {("shard_receive", 32, "small", "shared"): "its bytes cross 1.62 times, since a receive's answer is JSON"}


def cells():
    """Yield 18 cells of each way, or 9 if it has data of its own. One of them is not long."""
    for name, way in WAYS.items():
        quick = (128, "large" if way.is_sized else "small", "plain")
        if name in ("queue_worker", "trace"):
            quick = (32, "small", "600ms")
        for cell in itertools.product(
            (32, 128, 512), SIZES if way.is_sized else ["small"], ("plain", "600ms", "shared")
        ):
            marks = [] if cell == quick else [pytest.mark.long]
            if reason := UNMET.get((name, *cell)):
                marks.append(pytest.mark.xfail(reason=reason, strict=True))
            yield pytest.param(name, *cell, marks=marks)


class Neighbours:
    """What else uses the link during a transfer: small requests both ways, and perhaps a stream that fills it."""

    def __init__(self, world):
        self.world, self.rival_bytes, self.failures = world, 0, []

    async def fill(self, source, target):
        async def sink(stream):
            while piece := await stream.read():
                self.rival_bytes += len(piece)

        target.set_stream_handler("/rival", sink)
        while True:
            with suppress(Dep2pError):
                stream = await (await source.dial(target.peer_id)).open_stream("/rival")
                while True:
                    await stream.write(bytes(65_536))
            await trio.sleep(1)

    async def keep_asking(self, client, peer):
        while True:
            try:
                await client.request(peer, "echo", b"x")
            except Dep2pError as error:
                self.failures.append(error)
            await trio.sleep(10)

    async def start(self, *, fills, asks):
        async def echo(_request):
            return b"x"

        world = self.world
        for client in world.near, world.far:
            client.on_request("echo")(echo)
        if fills:
            hosts = world.hosts[world.far], world.hosts[world.near]
            world.nursery.start_soon(self.fill, *(hosts if fills == "up" else reversed(hosts)))
        await trio.sleep(5)
        if asks:
            world.nursery.start_soon(self.keep_asking, world.far, world.near_id)
            world.nursery.start_soon(self.keep_asking, world.near, world.far_id)


async def transfer(name, kbit, size, variant):
    way, data = WAYS[name], bodies(*SIZES[size])
    rtt_s = 0.6 if variant == "600ms" else 0.05 if kbit > 32 else 0.15
    async with thin_world(kbit, rtt_s) as world:
        world.size_bytes, neighbours, in_time = sum(map(len, data)), Neighbours(world), trio.CancelScope()
        allowed_s = 120 + 1.6 * way.times_max * world.size_bytes / (kbit * 125) * (2 if variant == "shared" else 1)
        allowed_s += len(data) * rtt_s * name.endswith("consume")  # it takes one message at a time

        async def join_in():
            while world.began_s is None or not hasattr(world, "far"):  # noqa: ASYNC110  (virtual time)
                await trio.sleep(1)
            in_time.deadline = world.began_s + allowed_s
            # A node that is still joining a ledger's realm cannot ask.
            await neighbours.start(fills=variant == "shared" and way.direction, asks=name != "ledger")

        world.nursery.start_soon(join_in)
        with in_time:
            await way.run(world, data)
        arrived = len(set(world.got))
        assert not in_time.cancelled_caught, f"{arrived} of {len(data)} have arrived"
        assert world.is_partial or arrived == len(data)
        assert name in ("trace", "dead_letters", "readers_table") or len(world.got) == arrived
        assert (world.network.carried[way.direction] - neighbours.rival_bytes) / world.size_bytes < way.times_max
        assert (neighbours.failures, world.network.lost) == ([], [])


@pytest.mark.parametrize(("name", "kbit", "size", "variant"), list(cells()))
def test_a_transfer_finishes_over_a_thin_link(monkeypatch, name, kbit, size, variant):
    async def inline(work, *arguments, **_options):
        await trio.lowlevel.checkpoint()
        return work(*arguments)

    # Virtual time would leap while a thread reads a file. The library comes last, or an import would keep the patch.
    files = ("attempt", "backlog", "filling", "folders.receiving", "receiving", "sending", "steps")
    for module in (*(f"files.{each}" for each in files), "trace_collector.tidying"):
        monkeypatch.setattr(f"dep2p.calls.{module}.run_sync", inline)
    monkeypatch.setattr("anyio.to_thread.run_sync", inline)
    run_seeded(transfer, name, kbit, size, variant, seed=1)
