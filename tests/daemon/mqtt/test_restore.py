"""A site that starts from an old copy of its sessions."""

import copy

import trio

from dep2p.storage.sqlite.integrity import restored_mark
from tests.daemon.mqtt.world import PERSISTENT, FailingStore, open_sites
from tests.storage.power_loss import watching


def copy_of(store):
    other = FailingStore()
    vars(other).update(copy.deepcopy({key: value for key, value in vars(store).items() if not callable(value)}))
    return other


async def restore(site, backup, data_dir):
    await site.crash()
    site.store, site.data_dir = copy_of(backup), data_dir
    mark = restored_mark(data_dir / f"mqtt/{site.node.realm().realm_id}.sqlite")
    mark.parent.mkdir(exist_ok=True)
    mark.touch()
    await site.start()


async def test_no_new_message_looks_like_a_duplicate_however_often_a_backup_is_restored(autojump_clock, tmp_path):
    async with open_sites(2) as (site, other):
        far, writer = await other.subscriber("a"), await site.connect("w", **PERSISTENT)
        await writer.send(writer.publish_packet("a", b"without PUBREL", 2))
        assert len(await far.payloads(wait_s=2)) == 1
        await site.crash()
        backup = copy_of(site.store)
        for payload in (b"1", b"2"):
            await restore(site, backup, tmp_path)
            assert await (await site.connect("w", **PERSISTENT)).publish("a", payload, 2) == 0
            assert await far.payloads(wait_s=10) == [payload]


async def test_a_restored_session_keeps_its_filters_and_messages_but_is_reported_as_new(autojump_clock, tmp_path):
    brief = {"clean": False, "properties": b"\x11" + (20).to_bytes(4)}
    async with open_sites(2) as (site, other):
        await (await site.subscriber("a", "r", **brief)).drop()
        writer = await other.connect()
        await writer.publish("a", b"before", 2)
        await trio.sleep(1)
        await site.crash()
        await writer.publish("a", b"meanwhile", 2)
        await trio.sleep(30)
        await restore(site, site.store, tmp_path)
        await site.restart()
        reader = await site.connect("r", **brief)
        assert (reader.has_session, await reader.payloads(wait_s=10)) == (0, [b"before", b"meanwhile"])
        await site.restart()
        assert (await site.connect("r", **brief)).has_session


async def test_a_site_from_a_snapshot_delivers_new_messages(autojump_clock):
    async with open_sites(2) as (site, other):
        far = await other.subscriber("a")
        await site.crash()
        snapshot = site.store
        for payload in (b"1", b"2", b"3"):
            site.store = copy_of(snapshot)
            await site.start()
            assert await (await site.connect()).publish("a", payload, 1) == 0
            assert await far.payloads(wait_s=10) == [payload]
            await site.crash()


async def test_a_power_loss_cannot_bring_back_the_mark_of_a_restore(autojump_clock, tmp_path):
    async with open_sites(1) as (site,):
        (tmp_path / "mqtt").mkdir()
        (mark := restored_mark(tmp_path / f"mqtt/{site.node.realm().realm_id}.sqlite")).touch()
        with watching(tmp_path) as disk:
            await restore(site, site.store, tmp_path)
        assert not mark.exists() and not disk.unsynced().matching("*-restored")
