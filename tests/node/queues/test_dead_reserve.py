"""Beyond the default of ``dead_items_max``, a channel keeps dead letters until its reserve is full."""

import pytest
import trio

from dep2p.protocols.queues.options import DEFAULTS, _with_defaults
from dep2p.testing import MemoryRealm


@pytest.fixture(autouse=True)
def usual_limit_of_ten(monkeypatch):
    """Let ten pass for the default, so that no test needs 100,000 jobs."""
    monkeypatch.setitem(DEFAULTS, "dead_items_max", 10)
    _with_defaults.cache_clear()
    yield
    _with_defaults.cache_clear()


async def create(client, *, is_chosen=False, **options):
    await client.queues.create("jobs", {"dead_items_max": 10 if is_chosen else None} | options)


async def reject(client, numbers):
    """Return the numbers of the dead letters afterwards."""
    async with client.queues.consume("jobs", "workers") as messages:
        for number in numbers:
            await client.queues.publish("jobs", b"%744d" % number, timeout_s=1)
            await (await anext(messages)).reject("no")
    await trio.sleep(5)
    return [int(each.body) for each in await client.queues.dead_letters("jobs", "workers")]


async def warnings(client):
    await trio.sleep(5)
    return [each.text for each in (await client.admin.monitor()).attention if "reserve" in each.text]


async def test_none_is_deleted_and_check_warns_from_the_first_further_one(autojump_clock, tmp_path):
    realm = MemoryRealm()
    async with realm.client(data_dir=tmp_path) as client:
        await create(client, items_max=5)
        await reject(client, range(10))
        assert not await warnings(client)
        assert await reject(client, range(10, 20)) == list(range(20))
    async with realm.client(data_dir=tmp_path) as client:
        assert "workers of jobs (20, with 0% of the reserve)" in (await warnings(client))[0]
        assert await reject(client, range(20, 25)) == list(range(25))


async def test_a_full_reserve_drops_the_oldest_holds_no_publisher_and_is_freed_by_a_deletion(autojump_clock):
    async with MemoryRealm().client() as client:
        await create(client, bytes_max=5_500)
        assert await reject(client, range(30)) == list(range(15, 30))
        await client.queues.delete_all_dead_letters("jobs", "workers")
        assert not await warnings(client)
        assert await reject(client, range(15)) == list(range(15))


async def test_a_chosen_limit_holds_even_at_the_value_of_the_default(autojump_clock):
    async with MemoryRealm().client() as client:
        await create(client, is_chosen=True)
        assert await reject(client, range(15)) == list(range(5, 15))
        assert not await warnings(client)
