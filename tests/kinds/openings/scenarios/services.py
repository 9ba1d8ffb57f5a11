"""Services that the program calls, and services that it offers."""

import math

import trio

from dep2p import HandlerError
from tests.kinds.openings.program import Program
from tests.kinds.openings.scenarios.table import all_of, gives, ready, result_of

TIMEOUT_MAX_S = 3_600


async def both_ways(world, scenario):
    """Return the outcome with the program as the caller, which must be that with the program as the worker."""
    peer = Program(world.peer, False)
    calling = await result_of(scenario(world.program, peer, "first"))
    offering = await result_of(scenario(peer, world.program, "second"))
    return calling if calling == offering else [calling, offering]


async def sleep_as_asked(request):
    if request.body == b"wrong":
        raise HandlerError("no such job")
    await trio.sleep(float(request.body))
    return b"done"


async def offer(world, worker, name, handler=sleep_as_asked):
    await (await worker.on_request(name, group="workers", concurrency=1))(handler)
    await ready(world)


@gives((b"done", "HandlerError"))
async def request_takes_long(world, wait_s):
    async def scenario(caller, worker, name):
        await offer(world, worker, name)
        work_s = min(wait_s, TIMEOUT_MAX_S - 10)
        answer = await caller.request_any(name, b"%d" % work_s, timeout_s=work_s + 10)
        return answer, await result_of(caller.request_any(name, b"wrong"))

    return await both_ways(world, scenario)


@gives(b"done")
async def service_is_called_after_a_quiet_time(world, wait_s):
    async def scenario(caller, worker, name):
        await offer(world, worker, name)
        await trio.sleep(wait_s)
        return await caller.request_any(name, b"0", wait=False)

    return await both_ways(world, scenario)


@gives(b"done")
async def request_waits_for_its_service(world, wait_s):
    wait_s = min(wait_s, TIMEOUT_MAX_S - 10)

    async def scenario(caller, worker, name):
        async def offer_late():
            await trio.sleep(wait_s)
            await offer(world, worker, name)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(offer_late)
            return await caller.request_any(name, b"0", timeout_s=wait_s + 10)

    return await both_ways(world, scenario)


@gives(("ServiceNotFoundError", "RequestTimeoutError"))
async def request_times_out(world, wait_s):
    timeout_s = min(wait_s, TIMEOUT_MAX_S)

    async def scenario(caller, worker, name):
        absent = await result_of(caller.request_any(name, b"0", timeout_s=1))
        await offer(world, worker, name)
        return absent, await result_of(caller.request_any(name, b"%d" % (timeout_s + 1), timeout_s=timeout_s))

    return await both_ways(world, scenario)


@gives(b"done")
async def waiting_request_moves_to_a_free_worker(world, wait_s):
    work_s = min(wait_s + 30, TIMEOUT_MAX_S - 10)

    async def scenario(caller, worker, name):
        await offer(world, worker, name)
        async with world.member() as other, trio.open_nursery() as nursery:

            async def occupy():
                await caller.request_any(name, b"%d" % work_s, timeout_s=work_s + 10)

            async def join():
                await trio.sleep(work_s / 2)
                await offer(world, Program(other, False), name)

            nursery.start_soon(occupy)
            nursery.start_soon(join)
            await trio.sleep(1)
            return await caller.request_any(name, b"0", timeout_s=work_s - 5)

    return await both_ways(world, scenario)


@gives(([b"done"], "ServiceUnavailableError"))
async def stream_waits_for_a_free_worker(world, wait_s):
    async def work(stream):
        await trio.sleep(min(wait_s, 900) if stream.body else 0)  # each second of waiting opens a stream
        await stream.send(b"done")

    async def scenario(caller, worker, name):
        async def read(body=b"", open_timeout_s=math.inf):
            async with caller.stream_any(name, body, open_timeout_s=open_timeout_s, idle_timeout_s=math.inf) as stream:
                return await all_of(stream)

        await (await worker.on_stream(name, group="workers", concurrency=1))(work)
        await ready(world)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(read, b"long")
            await trio.sleep(0.1)
            impatient = await result_of(read(open_timeout_s=0.5))
            return await read(), impatient

    return await both_ways(world, scenario)
