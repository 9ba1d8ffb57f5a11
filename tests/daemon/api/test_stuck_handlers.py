"""`check` names a handler of reliable messages that hangs, and none that is only slow."""

import pytest
import trio

from dep2p import Realm
from dep2p.client import Client
from dep2p.daemon.api.monitor import service
from dep2p.node.pubsub.unconfirmed import Unconfirmed
from dep2p.testing import MemoryNetwork

FOREVER = 1e6
kinds = pytest.mark.parametrize("kind", ["send", "publish", "job"])


@pytest.fixture
async def client(monkeypatch):
    async def plenty(_path):
        return 10**12

    monkeypatch.setattr(service, "thread_time", lambda: 0.0)
    monkeypatch.setattr(service, "free_bytes", plenty)
    host = MemoryNetwork().host()
    async with Client.embedded(Realm.generate("team"), host=host, identity=host.identity, outbox="memory") as opened:
        yield opened


async def handling(client, kind, times_s):
    """Register a handler of `work` that takes these times in turn. Returns an event that ends all its waits."""
    times_s, is_free = iter(times_s), trio.Event()

    async def handle(_message):
        with trio.move_on_after(next(times_s, 0)):
            await is_free.wait()

    if kind == "send":
        client.on_notify("work")(handle)
    else:
        client.on_message("work", group="crew" if kind == "job" else None)(handle)
    await client.handlers_ready()
    return is_free


async def give(client, kind, count):
    for _ in range(count):
        if kind == "send":
            await client.send(await client.peer_id(), "work", b"x", reliable=True, ttl_s=3600)
        else:
            await client.publish_reliably("work", b"x", ttl_s=3600)


async def warnings_after(client, seconds):
    await trio.sleep(seconds)
    found = [each for each in (await client.admin.monitor()).attention if "handler" in each.text]
    assert all(each.kind == "delays" for each in found)
    return " ".join(each.text for each in found)


@kinds
async def test_a_fast_handler_that_hangs_is_named_after_a_minute_and_until_it_goes_on(autojump_clock, client, kind):
    is_free = await handling(client, kind, [0, 0, FOREVER])
    await give(client, kind, 5)
    assert not await warnings_after(client, 50)
    assert "stuck at one reliable message: 'work' in the node's own program (1 min)" in await warnings_after(client, 20)
    is_free.set()
    assert not await warnings_after(client, 5)


@kinds
async def test_a_slow_handler_gets_ten_times_its_slowest_confirmation(autojump_clock, client, kind):
    is_free = await handling(client, kind, [20, 1, FOREVER])
    await give(client, kind, 3)
    assert not await warnings_after(client, 210)
    assert "'work'" in await warnings_after(client, 20)
    is_free.set()


@kinds
async def test_a_handler_that_works_through_a_long_backlog_is_not_named(autojump_clock, client, kind):
    is_free = await handling(client, kind, [4] * 100)
    await give(client, kind, 100)
    for _ in range(6):
        assert not await warnings_after(client, 65)
    is_free.set()


@kinds
async def test_a_first_message_gets_five_minutes(autojump_clock, client, kind):
    is_free = await handling(client, kind, [FOREVER] * 9)
    await give(client, kind, 1)
    assert not await warnings_after(client, 290)
    assert "stuck" in await warnings_after(client, 20)
    assert "'work' in the node's own program" in await warnings_after(client, 400)
    is_free.set()
    assert not await warnings_after(client, 400)


async def test_a_backlog_of_plain_messages_before_a_reliable_one_is_no_hang(autojump_clock, client):
    is_free = await handling(client, "publish", [2] * 100)
    await give(client, "publish", 1)
    await trio.sleep(5)
    for _ in range(60):
        await client.publish("work", b"plain")
    await give(client, "publish", 1)
    assert not await warnings_after(client, 100)
    is_free.set()


async def test_a_hung_reader_of_plain_messages_is_named_once_a_reliable_one_waits_behind_its_full_socket(
    autojump_clock, client
):
    is_free = await handling(client, "publish", [0, FOREVER])
    await give(client, "publish", 1)
    for _ in range(60):
        await client.publish("work", bytes(100_000))
    assert not await warnings_after(client, 400)
    await give(client, "publish", 1)
    assert "'work'" in await warnings_after(client, 70)
    is_free.set()


async def test_nobody_waits_for_a_stored_value_whose_late_message_is_not_passed_on():
    unconfirmed = Unconfirmed(outcomes=None, on_failure=None)
    unconfirmed.add(b"value")
    unconfirmed.expect(b"value")  # the subscription then drops it as a repeat, and reports it as handled
    assert unconfirmed.wait_of("watcher", "state") is None
    unconfirmed.want(b"value")
    assert unconfirmed.wait_of("watcher", "state") is not None
