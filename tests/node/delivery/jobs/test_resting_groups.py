"""Jobs for a group whose last worker has just ended wait for its restart, and hold up nobody."""

import pytest
import trio

from dep2p.errors import Dep2pError
from dep2p.node.delivery.jobs.offers import OFFER_REQUEST
from dep2p.testing import open_nodes
from tests.node.delivery.daemons import Readers, at_a_site, send
from tests.node.delivery.log.log_setup import numbers


async def work_briefly(daemon):
    async with daemon.client() as service, service.subscribe("news", group="crew"):
        await trio.sleep(3)
    await trio.sleep(1)


async def jobs_of_the_next_run(daemon):
    async with daemon.client() as service, Readers() as readers:
        got = await readers.start(service.subscribe("news", group="crew"))
        await trio.sleep(10)
    return got


@at_a_site
async def test_a_worker_that_restarts_beside_its_publisher_misses_no_job(site):
    home = await site.daemon()
    async with home.client() as author, Readers() as readers:
        await readers.start(author.subscribe("news"))
        await work_briefly(home)
        await send(author, *numbers(3))
        await trio.sleep(10)
        assert await jobs_of_the_next_run(home) == numbers(3)


@at_a_site
async def test_its_backlog_does_not_hold_up_the_publisher(site):
    home, peer = await site.daemon(), await site.daemon({"limits.delivery_queue_items_max": 2})
    await peer.connect(home)
    async with peer.client() as author, Readers() as readers:
        await readers.start(author.subscribe("news"))
        await work_briefly(home)
        with trio.fail_after(5):
            await send(author, *numbers(5))


@at_a_site
async def test_a_job_from_before_the_end_outlasts_those_that_were_kept_for_a_restart(site):
    home, peer = await site.pair()
    async with peer.client() as author, Readers() as readers:
        await readers.start(author.subscribe("news"))
        async with home.client() as service, service.subscribe("news", group="crew"):
            await trio.sleep(3)
            await author.publish_reliably("news", b"accepted for the worker")
            await trio.sleep(1)
        await trio.sleep(1)
        await send(author, b"kept for a restart")
        await trio.sleep(360)
        assert await jobs_of_the_next_run(home) == [b"accepted for the worker"]


async def test_a_malformed_offer_of_jobs_is_refused_with_the_reason(autojump_clock):
    async with open_nodes(2) as (worker, author):
        with pytest.raises(Dep2pError, match="malformed"):
            await worker.messaging().request(author.peer_id, OFFER_REQUEST, b"\xc1")
