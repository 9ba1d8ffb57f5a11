"""The administrative methods that a client shares with a node, by the routes of their table."""

import pytest

from dep2p import ControlError, WrongTypeError


def test_a_missing_channel_never_means_all_channels_in_a_client(run):
    """It did in a node of release 0.1.0, which keeps that deprecated call on the same base class."""

    async def body(client):
        jobs = await client.queues.create("jobs")
        await client.queues.create_channel("jobs", "workers")
        await jobs.publish(b"kept")
        with pytest.raises(WrongTypeError, match=r"Queues.empty\(\): channel must be text"):
            await client.queues.empty("jobs", None)
        assert [each.body for each in await client.queues.peek("jobs", "workers")] == [b"kept"]

    run(body)


def test_defaults_and_bounds_of_a_request_hold_through_its_route(run):
    async def body(client):
        jobs = await client.queues.create("jobs")
        await jobs.publish_many([b"x"] * 20)
        assert len(await client.queues.peek("jobs")) == 10
        with pytest.raises(ControlError, match="'count': is not a whole number from 1 to 1000"):
            await client.queues.peek("jobs", count=1_001)
        assert len(await jobs.simple_consumer("workers").receive()) == 16

    run(body)
