"""Queue publishes that arrive together on a link run as one, and each keeps its own outcome."""

from collections import Counter

import pytest
import trio

from dep2p import Dep2pError, MessageTooLargeError, QueueFullError, QueueNotFoundError
from dep2p.node.queues.service.realm_queues import RealmQueues
from dep2p.protocols.queues.names import parse_message_id
from tests.embedded.joined_publishes_setup import jobs_at

BODIES = [b"%d" % number for number in range(16)]
anywhere = pytest.mark.parametrize("place", ["own", "remote"])


async def publish_all(queues, bodies, name_of=lambda _body: "jobs", **options):
    """Return the id, or the type of the error, by body."""
    outcomes = {}

    async def publish(body):
        try:
            outcomes[body] = await queues.publish(name_of(body), body, headers={"of": body.decode()}, **options)
        except Dep2pError as error:
            outcomes[body] = type(error)

    async with trio.open_nursery() as nursery:
        for body in bodies:
            nursery.start_soon(publish, body)
    return outcomes


async def stored(queues):
    found = await queues.peek("jobs", "workers", count=100)
    assert len(found) == len({each.body for each in found})
    assert all(each.headers == {"of": each.body.decode()} for each in found)
    return {each.body: each.id for each in found}


@anywhere
async def test_they_are_one_publish_and_each_caller_gets_its_own_id(autojump_clock, monkeypatch, place):
    sizes, publish_joined = [], RealmQueues.publish_joined

    async def counted(*arguments):
        sizes.append(len(points := await publish_joined(*arguments)))
        return points

    monkeypatch.setattr(RealmQueues, "publish_joined", counted)
    async with jobs_at(place) as queues:
        assert await publish_all(queues, BODIES) == await stored(queues)
    assert max(sizes) >= len(BODIES) - 1  # the client sends a first call at once


@pytest.mark.parametrize("place", ["own", "distributed"])
async def test_they_spread_over_the_partitions(autojump_clock, place):
    async with jobs_at(place, partitions=4) as queues:
        ids = await publish_all(queues, BODIES)
        assert list(Counter(parse_message_id(each)[0] for each in ids.values()).values()) == [4] * 4


@anywhere
async def test_a_message_that_is_too_large_fails_alone(autojump_clock, place):
    async with jobs_at(place, message_bytes_max=100) as queues:
        outcomes = await publish_all(queues, [*BODIES[:8], b"x" * 101, *BODIES[8:]])
        assert outcomes.pop(b"x" * 101) is MessageTooLargeError
        assert outcomes == await stored(queues)


@anywhere
async def test_a_missing_queue_fails_all_of_its_callers_and_no_others(autojump_clock, place):
    async with jobs_at(place) as queues:
        outcomes = await publish_all(queues, BODIES, lambda body: "missing" if body in BODIES[4:9] else "jobs")
        assert [outcomes.pop(body) for body in BODIES[4:9]] == [QueueNotFoundError] * 5
        assert outcomes == await stored(queues)


@anywhere
@pytest.mark.parametrize(("callers", "earlier"), [(12, 0), (5, 2), (4, 4)])
async def test_a_small_queue_takes_as_many_of_them_as_fit(autojump_clock, place, callers, earlier):
    async with jobs_at(place, items_max=5) as queues:
        outcomes = await publish_all(queues, BODIES[:earlier])
        outcomes |= await publish_all(queues, BODIES[-callers:], timeout_s=1.01)
        taken = {body: each for body, each in outcomes.items() if each is not QueueFullError}
        assert len(taken) == 5 and taken == await stored(queues)


@pytest.mark.parametrize("waiting", [1, 8])
async def test_callers_that_give_up_at_a_full_queue_store_nothing(autojump_clock, waiting):
    async with jobs_at("own", items_max=8) as queues:
        await publish_all(queues, BODIES[:8])
        with trio.move_on_after(1):
            await publish_all(queues, BODIES[-waiting:])
        await queues.empty("jobs", "workers")
        await trio.sleep(1)
        assert not await stored(queues)


@anywhere
async def test_a_cancelled_caller_leaves_the_others_their_answers(autojump_clock, place):
    async def give_up():
        with trio.move_on_after(1):
            await publish_all(queues, BODIES[8:12])
        await queues.empty("jobs", "workers")

    async with jobs_at(place, items_max=8) as queues, trio.open_nursery() as nursery:
        await publish_all(queues, BODIES[:8])
        nursery.start_soon(give_up)
        await trio.lowlevel.checkpoint()
        assert (await publish_all(queues, BODIES[12:])).items() <= (await stored(queues)).items()


@anywhere
async def test_the_time_of_a_refused_joint_try_counts_towards_the_timeout(autojump_clock, monkeypatch, place):
    async def refused_late(*_arguments):
        await trio.sleep(20)
        return []

    async with jobs_at(place, items_max=8) as queues:
        await publish_all(queues, BODIES[:8])
        monkeypatch.setattr(RealmQueues, "publish_joined", refused_late)
        with trio.fail_after(22):
            assert set((await publish_all(queues, BODIES[8:], timeout_s=21.01)).values()) == {QueueFullError}
