"""On a full disk readers drain their backlogs, and no sender is told that a message is kept."""

from unittest.mock import patch

import pytest
import trio

from dep2p.errors import StoreFullError, StoreUnknownError
from dep2p.protocols.mqtt.lane_places import LANE_KEY
from dep2p.storage.queue_store import open_and_load
from tests.daemon.mqtt.world import PERSISTENT, Site, open_sites
from tests.node.delivery.log.log_setup import in_a_fleet, numbers, read


def fill_disk(site, monkeypatch):
    commit = site.store.commit

    def without_room(batch):
        if batch.appends:
            raise StoreFullError("no room")
        commit(batch)

    monkeypatch.setattr(site.store, "commit", without_room)


@pytest.mark.parametrize("qos", [1, 2])
async def test_a_reader_drains_while_senders_wait_or_are_refused(autojump_clock, monkeypatch, qos):
    async with open_sites() as (site,):
        for name in ("reader", "sleeper"):
            await (await site.subscriber("a", name, **PERSISTENT)).drop()
        writer = await site.connect()
        assert await writer.publish("a", b"kept", qos) == 0
        fill_disk(site, monkeypatch)
        assert await writer.publish("a", b"waits", qos) is None
        assert await (await site.connect()).publish("a", b"refused", qos) == 0x97
        assert await (await site.connect(version=4)).publish("a", b"refused", qos) is None
        reader = await site.subscriber("a", "reader", **PERSISTENT)
        assert await reader.payloads() == [b"kept", b"waits"]
        assert await reader.publish("unstored", b"x", qos) == 0
        assert await writer.read(4, 5, wait_s=5) is None
        monkeypatch.undo()
        assert await writer.read(4, 5, wait_s=5)
        await site.restart()
        assert await (await site.connect("reader", **PERSISTENT)).payloads() == []
        assert await (await site.connect("sleeper", **PERSISTENT)).payloads() == [b"kept", b"waits"]


async def test_a_crash_on_a_full_disk_makes_no_resent_message_a_duplicate(autojump_clock, monkeypatch):
    async with open_sites(2) as (site, other):
        await (await site.subscriber("a", "reader", **PERSISTENT)).drop()
        fill_disk(site, monkeypatch)
        assert await (await site.connect("w", **PERSISTENT)).publish("a", b"near", 2) is None
        assert await (await other.connect()).publish("a", b"far", 2) == 0
        await trio.sleep(3)
        await site.crash()
        monkeypatch.undo()
        await site.start()
        assert await (await site.connect("w", **PERSISTENT)).publish("a", b"near", 2) == 0
        assert sorted(await (await site.connect("reader", **PERSISTENT)).payloads(wait_s=60)) == [b"far", b"near"]


async def test_a_resent_message_that_waits_for_space_is_not_refused(autojump_clock, monkeypatch):
    async with open_sites() as (site,):
        await (await site.subscriber("a", "reader", **PERSISTENT)).drop()
        fill_disk(site, monkeypatch)
        for _ in range(2):
            assert await (await site.connect("w", **PERSISTENT)).publish("a", b"once", 2) is None
        monkeypatch.undo()
        await trio.sleep(5)
        assert await (await site.connect("w", **PERSISTENT)).publish("a", b"once", 2) == 0
        assert await (await site.connect("reader", **PERSISTENT)).payloads() == [b"once"]


def failing_once(node, error, after_s=0):
    """Let the log's next commit of messages fail."""
    commits, errors = node.delivery().log.context.journal._commits, [error]
    commit = commits._commit

    async def failing(batch):
        if batch.added and errors:
            await trio.sleep(after_s)
            raise errors.pop()
        await commit(batch)

    return patch.object(commits, "_commit", failing)


async def send_twice(site, payloads, version):
    """Publish at QoS 2 as a client does whose first connection breaks before it has read an answer."""
    for _ in range(2):
        device = await site.connect("w", version=version, **PERSISTENT)
        packets = (device.publish_packet("a", each, 2, packet_id=at + 1) for at, each in enumerate(payloads))
        await device.send(b"".join(packets))
        await trio.sleep(10)


@pytest.mark.parametrize("fails_after_s", [0, 1.5])
def test_no_message_overtakes_one_that_the_log_has_refused(tmp_path, fails_after_s):
    async def scenario(fleet):
        log = fleet.hub.delivery().log.appender

        async def after_a_wait_for_room(entry, append=log.append):
            await trio.sleep(1)
            return await append(entry)

        async with Site(fleet.hub).running() as site, fleet.running("far") as far, far.subscribe("a") as messages:
            await trio.sleep(5)
            with failing_once(fleet.hub, StoreFullError("no room"), fails_after_s):
                with patch.object(log, "append", after_a_wait_for_room):
                    await send_twice(site, numbers(3), version=4)
            assert await read(messages) == numbers(3)

    in_a_fleet(scenario)(tmp_path)


@pytest.mark.parametrize("error", [StoreFullError, StoreUnknownError])
@pytest.mark.parametrize("version", [4, 5])
def test_a_failed_or_late_commit_of_the_log_repeats_no_message_of_qos_2(tmp_path, error, version):
    async def scenario(fleet):
        async with Site(fleet.hub).running() as site, fleet.running("far") as far, far.subscribe("a") as messages:
            near = await site.subscriber("a")
            await trio.sleep(5)
            with failing_once(fleet.hub, error("the disk has failed")):
                await send_twice(site, [b"once"], version)
            assert await near.payloads() == await read(messages) == [b"once"]

    in_a_fleet(scenario)(tmp_path)


@in_a_fleet
async def test_a_full_disk_keeps_the_place_of_the_last_stored_message(fleet):
    async with Site(fleet.hub).running() as site, fleet.running("far") as far:
        await (await site.subscriber("a", "reader", **PERSISTENT)).drop()
        await far.publish_reliably("a", b"stored")
        await trio.sleep(5)
        places = {key: value for key, value in open_and_load(site.store).items() if key.startswith(LANE_KEY)}
        with pytest.MonkeyPatch.context() as monkeypatch:
            fill_disk(site, monkeypatch)
            await far.publish_reliably("a", b"waits")
            await trio.sleep(5)
            await site.crash()
        assert places
        assert places.items() <= open_and_load(site.store).items()
