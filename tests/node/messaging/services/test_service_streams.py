"""Long jobs: a stream's own timeouts, the wait for a free handler, and streams to any member."""

import math
from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import pytest
import trio

from dep2p import OverloadedError, Realm, RequestTimeoutError, ServiceNotFoundError
from dep2p.client import Client
from dep2p.node.messaging.stream_service import StreamService
from dep2p.testing import MemoryNetwork, open_nodes


@asynccontextmanager
async def open_clients(count):
    realm, network, clients = Realm.generate("farm"), MemoryNetwork(), []
    async with AsyncExitStack() as stack:
        for _ in range(count):
            host, known = network.host(), await clients[0].listen_addrs() if clients else []
            opening = Client.embedded(realm, host=host, identity=host.identity, bootstrap=known)
            clients.append(await stack.enter_async_context(opening))
        await trio.sleep(5)
        yield clients


on_nodes_and_clients = pytest.mark.parametrize("members", [open_nodes, open_clients])


async def id_of(member):
    return await member.peer_id() if isinstance(member, Client) else member.peer_id


async def work(worker, seconds, **options):
    """Serve ``job``; return the counts of begun and finished jobs."""
    counts = Counter()

    @worker.on_stream("job", **options)
    async def job(stream):
        counts["begun"] += 1
        await trio.sleep(seconds)
        counts["finished"] += 1
        await stream.send(b"done")

    await worker.handlers_ready()
    return counts


async def result_of(opening):
    async with opening as stream:
        assert [item async for item in stream] == [b"done"]


async def seconds_for(count, job):
    began = trio.current_time()
    async with trio.open_nursery() as nursery:
        for _ in range(count):
            nursery.start_soon(job)
    return trio.current_time() - began


@on_nodes_and_clients
async def test_without_an_idle_timeout_both_sides_may_be_quiet(autojump_clock, members):
    async with members(2) as (caller, worker):
        to = await id_of(worker)

        @worker.on_stream("slow")
        async def slow(stream):
            async for item in stream:
                await trio.sleep(200)
                await stream.send(item)

        await worker.handlers_ready()
        async with caller.stream(to, "slow", idle_timeout_s=math.inf) as stream:
            for item in (b"first", b"second"):
                await trio.sleep(200)
                await stream.send(item)
            await stream.send_eof()
            await trio.sleep(100)
            assert [item async for item in stream] == [b"first", b"second"]


@on_nodes_and_clients
async def test_a_stream_whose_request_came_before_it_was_served_outlives_the_limit_for_opening(
    autojump_clock, members, monkeypatch
):
    serve = StreamService.serve

    async def serve_late(service, raw):  # as when one TCP segment has both the new stream and its request
        await trio.sleep(0.1)
        await serve(service, raw)

    monkeypatch.setattr(StreamService, "serve", serve_late)
    async with members(2) as (caller, worker):
        to = await id_of(worker)
        await work(worker, 100, concurrency=1)
        await seconds_for(2, lambda: result_of(caller.stream(to, "job", idle_timeout_s=math.inf)))


@on_nodes_and_clients
async def test_waiting_for_a_handler_is_not_idle_time_and_each_timeout_is_named(autojump_clock, members):
    async with members(2) as (caller, worker):
        to = await id_of(worker)
        counts = await work(worker, 20, concurrency=1)

        def job(**timeouts):
            return result_of(caller.stream(to, "job", **timeouts))

        await seconds_for(12, lambda: job(idle_timeout_s=21, open_timeout_s=math.inf))
        assert counts["finished"] == 12
        with pytest.raises(RequestTimeoutError, match=r"10 s \(limits.stream_first_item_timeout_s\).*idle_timeout_s"):
            await job()
        with pytest.raises(OverloadedError, match=r"1 s \(open_timeout_s\)"):
            await job(open_timeout_s=1)


@on_nodes_and_clients
async def test_jobs_that_their_caller_gives_up_are_cancelled_or_never_begun(autojump_clock, members):
    async with members(2) as (caller, worker):
        to = await id_of(worker)
        counts = await work(worker, 60, concurrency=1)
        with trio.move_on_after(10):
            await seconds_for(3, lambda: result_of(caller.stream(to, "job", idle_timeout_s=math.inf)))
        await trio.sleep(200)
        assert counts == {"begun": 1}


async def test_a_client_does_not_begin_the_jobs_that_timed_out_in_its_queue(autojump_clock):
    async with open_clients(2) as (caller, worker):
        to = await id_of(worker)
        counts = await work(worker, 30, concurrency=2)

        async def job():
            with suppress(RequestTimeoutError):
                await result_of(caller.stream(to, "job"))

        await seconds_for(12, job)
        await trio.sleep(200)
        assert counts == {"begun": 2, "finished": 2}


@pytest.mark.long
async def test_one_caller_uses_all_twenty_workers(autojump_clock):
    async with open_nodes(21) as (caller, *workers):

        async def answer(_request):
            await trio.sleep(5)
            return b""

        counts = [await work(each, 5, group="farm", concurrency=1) for each in workers]
        for each in workers:
            each.on_request("ask", group="farm", concurrency=1)(answer)
        await trio.sleep(10)
        for _ in range(2):
            assert await seconds_for(20, lambda: caller.request_any("ask", b"")) < 6
        assert await seconds_for(60, lambda: result_of(caller.stream_any("job"))) < 17
        assert [each["begun"] for each in counts] == [3] * 20


@on_nodes_and_clients
async def test_programs_of_one_node_share_a_service_and_a_backlog_does_not_starve_another_caller(
    autojump_clock, members
):
    async with members(3) as (greedy, modest, worker), trio.open_nursery() as nursery:
        counts = [await work(worker, 4.3, group="farm", concurrency=1, metadata={"a": "b"}) for _ in range(2)]
        nursery.start_soon(seconds_for, 40, lambda: result_of(greedy.stream_any("job", open_timeout_s=math.inf)))
        await trio.sleep(6)
        await result_of(modest.stream_any("job", open_timeout_s=5))
        (info,) = (await modest.service_info("job"))[await id_of(worker)].services
        assert (info.programs, info.metadata) == (2, {"a": "b"}) and all(each["finished"] for each in counts)
        nursery.cancel_scope.cancel()


async def test_streams_that_wait_at_a_stopping_worker_go_to_one_that_starts_later(autojump_clock):
    async with open_nodes(3) as (caller, first, second):
        with pytest.raises(ServiceNotFoundError):
            await result_of(caller.stream_any("job", wait=False))
        early = await work(first, 8, group="farm", concurrency=1)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(seconds_for, 3, lambda: result_of(caller.stream_any("job")))
            await trio.sleep(4.5)
            await first.drain()
            late = await work(second, 1, group="farm")
        assert (early["begun"], late["begun"]) == (1, 2)
