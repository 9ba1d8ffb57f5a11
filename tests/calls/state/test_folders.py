"""Shared folders: whole versions, from any source, and nothing lost or written outside."""

import errno
import os
import shutil
from types import SimpleNamespace

import pytest
import trio

from dep2p import AccessDeniedError, FileTransferError
from dep2p.calls.state.folders import held, sharing, store
from dep2p.protocols.messaging.folder_versions import EntryKind, ManifestEntry, id_of, proof_of
from dep2p.testing import open_nodes
from tests.calls.state.folders_setup import Uplinks, contents, error_of, following, release, tag_in, until_tag
from tests.node.history.retained.retained_setup import Chain
from tests.node.pubsub.fleet import open_fleet
from tests.node.realm.rights.certificates import certify


async def test_a_version_is_whole_costs_its_changes_and_reaches_a_late_member(autojump_clock, tmp_path):
    network, dist, here, there = Uplinks(), tmp_path / "dist", tmp_path / "here", tmp_path / "there"
    chain = Chain(tmp_path, network)
    async with chain.open("shop") as shop, following((shop, here)) as got:
        async with chain.open("office", shop) as office:
            (release(dist, "one", 2_000_000) / "old").write_text("old")
            first = await office.share_folder("app", dist)
            assert contents(here / "current") == contents(dist)
            (release(dist, "two", 2_000_000) / "old").unlink()
            (dist / "empty").mkdir()
            (dist / "bin").mkdir()
            (dist / "bin/run").write_bytes(b"inserted" + (dist / "big").read_bytes())
            (dist / "bin/run").chmod(0o755)
            (dist / "bin/up").symlink_to("../tag")
            (dist / "nothing").touch()
            (dist / "left.log").touch()
            network.sent.clear()
            second = await office.share_folder("app", dist, exclude="*.log")
            assert network.sent[office.peer_id] < 300_000
            (dist / "left.log").unlink()
        async with chain.open("late", shop) as late, following((late, there)):
            await until_tag("two", there)
    assert contents(here / "current") == contents(there / "current") == contents(dist)
    assert [(each.id, each.path) for each in got] == [(v.id, here / "versions" / v.id) for v in (first, second)]
    async with chain.open("late", shop) as late, late.follow_folder("app", there) as versions:
        assert (await anext(versions)).id == second.id  # without a network


async def test_a_follower_deletes_only_its_own_older_versions(autojump_clock, tmp_path):
    here, ids = tmp_path / "here", []
    (here / "versions/mine").mkdir(parents=True)
    async with open_nodes(2) as (office, shop), shop.follow_folder("app", here) as versions:
        for tag in "abcde":
            ids.append((await office.share_folder("app", release(tmp_path / "dist", tag))).id)
            if tag == "b":
                await anext(versions)  # the loop is still working on it
        assert sorted(os.listdir(here / "versions")) == sorted(["mine", ids[1], *ids[3:]])
        assert (await anext(versions)).id == ids[4]
        assert (await office.share_folder("app", release(tmp_path / "dist", "d"))).id == ids[3]
        assert tag_in(here) == "d"


@pytest.mark.parametrize("kind", ["directory", "link", "other folder", "in use"])
async def test_a_directory_that_is_not_the_followers_is_refused(autojump_clock, tmp_path, kind):
    async with open_nodes(2) as (one, other), trio.open_nursery() as nursery:
        if kind == "directory":
            (tmp_path / "current").mkdir()
        elif kind == "link":
            (tmp_path / "current").symlink_to("versions/theirs")
        else:
            block = other.follow_folder("app" if kind == "in use" else "web", tmp_path)

            async def follow(task_status):
                async with block:
                    task_status.started()
                    await trio.sleep(10 if kind == "in use" else 0)

            await nursery.start(follow)
            await trio.sleep(5)
        with pytest.raises(OSError, match=r"move it away|directory of its own|another program"):
            async with one.follow_folder("app", tmp_path):
                pass


async def test_what_cannot_be_a_whole_version_is_refused_and_named(autojump_clock, tmp_path, monkeypatch):
    async with open_nodes(1) as (node,):
        (tmp_path / "only").mkdir()
        with pytest.raises(ValueError, match="no file to share"):
            await node.share_folder("app", tmp_path)
        with pytest.raises(FileNotFoundError):
            await node.share_folder("app", tmp_path / "missing")
        release(tmp_path, "one")
        for make in (os.mkfifo, lambda path: path.symlink_to("../out"), lambda path: path.symlink_to("/etc")):
            make(tmp_path / "odd")
            with pytest.raises(FileTransferError, match="odd cannot be shared"):
                await node.share_folder("app", tmp_path)
            (tmp_path / "odd").unlink()
        monkeypatch.setattr("dep2p.protocols.messaging.folder_versions.ENTRIES_MAX", 2)
        with pytest.raises(ValueError, match="at most 2 entries"):
            await node.share_folder("app", tmp_path)
        assert (await node.folder_status("app")).version is None


async def test_a_share_says_what_it_waits_for_and_ends_when_it_is_replaced_or_changed(autojump_clock, tmp_path):
    reasons, waits = [], set()

    async def share(folder):
        with pytest.raises(FileTransferError) as ended:
            await office.share_folder("app", folder, progress=lambda each: waits.add(each.waits_for))
        reasons.append(ended.value.reason)

    async with open_nodes(2) as (office, shop), trio.open_nursery() as nursery:
        for name in "ab":
            nursery.start_soon(share, release(tmp_path / name, name))
            await trio.sleep(30)
        (tmp_path / "b/tag").write_text("c")
        async with following((shop, tmp_path / "here")):
            assert "no member that has the version" in await error_of(office)
    assert (reasons, tag_in(tmp_path / "here")) == (["replaced", "changed"], None)
    assert "a member to follow it" in waits


async def test_a_new_follower_takes_the_version_before_one_that_nobody_has(autojump_clock, tmp_path):
    async with open_nodes(3) as (office, shop, new):
        async with following((shop, tmp_path / "shop")):
            await office.share_folder("app", release(tmp_path / "dist", "one"))
        with trio.move_on_after(30):
            await office.share_folder("app", release(tmp_path / "dist", "two"))
        async with following((shop, tmp_path / "shop"), (new, tmp_path / "new")):
            await until_tag("one", tmp_path / "new")
            assert [each.is_behind for each in (await office.folder_status("app")).followers] == [True, True]
            await office.share_folder("app", tmp_path / "dist")
            assert tag_in(tmp_path / "new") == tag_in(tmp_path / "shop") == "two"


async def test_only_the_named_sharers_versions_are_taken_also_as_the_one_before(autojump_clock, tmp_path):
    async with open_nodes(4) as (office, other, easy, strict), following((easy, tmp_path / "easy")):
        await other.share_folder("app", release(tmp_path / "dist", "foreign"))
        async with following((strict, tmp_path / "strict"), sharer=office.peer_id):
            assert "is not among" in await error_of(office)
        with trio.move_on_after(30), pytest.MonkeyPatch.context() as patch:
            patch.setattr(sharing, "BlockSource", lambda _held, damaged, real=sharing.BlockSource: real(list, damaged))
            await office.share_folder("app", release(tmp_path / "dist", "own"))
        async with following((strict, tmp_path / "strict"), sharer=[office.peer_id]):
            await trio.sleep(60)
            assert tag_in(tmp_path / "strict") is None
            await office.share_folder("app", tmp_path / "dist")
            await until_tag("own", tmp_path / "strict")


async def test_a_source_cannot_change_a_byte_and_the_next_one_continues(autojump_clock, tmp_path, monkeypatch, caplog):
    read, lies = held.HeldVersion.read, [None, None, None, "lie"]

    def read_wrongly(version, name):
        data = read(version, name)
        return bytes([data[0] ^ 1]) + data[1:] if data and lies and lies.pop(0) else data

    monkeypatch.setattr(held.HeldVersion, "read", read_wrongly)
    async with open_nodes(2) as (office, shop), following((shop, tmp_path / "here")):
        await office.share_folder("app", release(tmp_path / "dist", "one", 500_000))
    assert "has sent a wrong block" in caplog.text
    assert contents(tmp_path / "here/current") == contents(tmp_path / "dist")


async def test_a_stream_needs_a_proof_that_only_the_digest_gives_to_its_own_member(autojump_clock, tmp_path):
    async with open_nodes(3) as (office, shop, other), following((shop, tmp_path / "here")):
        await office.share_folder("app", release(tmp_path / "dist", "one"))
        digest = (await other.retained("folders.app.version"))[0].body.split(b'"')[3].decode()
        proofs = id_of(digest).encode(), proof_of(digest, office.peer_id), proof_of(digest, other.peer_id)
        for proof, is_served in zip(proofs, (False, False, True), strict=True):
            async with other.stream(shop.peer_id, "folders.app.fetch", proof) as stream:
                assert (await stream.receive()).startswith(b"+") == is_served


async def test_a_manifest_that_leads_outside_is_reported_and_writes_nothing(autojump_clock, tmp_path, monkeypatch):
    entries = [ManifestEntry("out", EntryKind.LINK, b"../.."), ManifestEntry("out/file", EntryKind.FILE)]
    monkeypatch.setattr(sharing, "read_entries", lambda *_: iter(entries))
    async with open_nodes(2) as (office, shop), following((shop, tmp_path / "here")):
        with trio.move_on_after(10):
            await office.share_folder("app", tmp_path)
        assert "leads out of the folder" in await error_of(office)
    assert sorted(contents(tmp_path)) == ["here", "here/.dep2p-folder", "here/.dep2p-folder/name", "here/versions"]


@pytest.mark.parametrize("is_foreseen", [True, False])
async def test_a_full_disk_keeps_the_version_and_is_reported(autojump_clock, tmp_path, monkeypatch, is_foreseen):
    def fail(*_):
        raise OSError(errno.ENOSPC, "No space left on device", "/secret/path")

    network, here = Uplinks(), tmp_path / "here"
    async with open_nodes(2, network=network) as (office, shop), following((shop, here)):
        await office.share_folder("app", release(tmp_path / "dist", "one"))
        async with trio.open_nursery() as nursery:
            if is_foreseen:
                monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=10**9, free=257 << 20))
            else:
                monkeypatch.setattr(store, "write_at", fail)
            nursery.start_soon(office.share_folder, "app", release(tmp_path / "dist", "two", 2_000_000))
            error = await error_of(office)
            assert "more are needed" in error if is_foreseen else error == "the disk is full"
            assert tag_in(here) == "one"
            assert not is_foreseen or network.sent[office.peer_id] < 100_000
            monkeypatch.undo()
        assert contents(here / "current") == contents(tmp_path / "dist")
        assert [each.error for each in (await office.folder_status("app")).followers] == [""]


async def test_an_interrupted_fetch_resumes_even_for_a_later_version(autojump_clock, tmp_path):
    network, here, dist = Uplinks(), tmp_path / "here", tmp_path / "dist"
    async with open_nodes(2, network=network) as (office, shop):
        network.up[office.peer_id] = 100_000
        for tag in ("one", "one", "two"):
            with trio.move_on_after(12):
                async with following((shop, here)):
                    await office.share_folder("app", release(dist, tag, 4_000_000))
            assert tag_in(here) is None
        async with following((shop, here)):
            await office.share_folder("app", dist)
    assert network.sent[office.peer_id] < 5_500_000
    assert contents(here / "current") == contents(dist)
    assert len(os.listdir(here / ".dep2p-folder")) == 2


@pytest.mark.parametrize("is_running", [True, False])
async def test_a_damaged_version_is_neither_served_nor_yielded_but_mended(autojump_clock, tmp_path, is_running):
    a, b, c = (tmp_path / name for name in "abc")
    async with open_nodes(3) as (office, one, two):
        async with following((one, a), (office, b)):
            await office.share_folder("app", release(tmp_path / "dist", "one", 100_000))
        if not is_running:
            (a / "current/big").write_bytes(bytes(100_000))
        async with following((one, a)) as got, following((two, c)) if is_running else following():
            (a / "current/big").write_bytes(bytes(100_000))
            assert await error_of(office)
            assert (len(got), tag_in(c)) == (is_running, None)
            async with following((office, b)):
                await trio.sleep(60)
    assert contents(a / "current") == contents(tmp_path / "dist")


async def test_an_old_copy_of_the_values_does_not_take_a_follower_back(autojump_clock, tmp_path):
    chain, here = Chain(tmp_path), tmp_path / "here"
    async with chain.open("office") as office:
        for tag in ("one", "two"):
            shutil.rmtree(tmp_path / "backup", ignore_errors=True)
            if tag == "two":
                shutil.copytree(tmp_path / "shop", tmp_path / "backup")
            async with chain.open("shop", office) as shop, following((shop, here)):
                await office.share_folder("app", release(tmp_path / "dist", tag))
                await trio.sleep(10)
    shutil.rmtree(tmp_path / "shop")
    (tmp_path / "backup").rename(tmp_path / "shop")
    async with chain.open("shop", office) as shop, following((shop, here)):
        await trio.sleep(120)
    assert tag_in(here) == "two"


@pytest.mark.parametrize("lacking", ["subscribe", "stream", "publish"])
async def test_entering_names_a_missing_right(autojump_clock, tmp_path, lacking):
    async with open_nodes(2) as nodes:
        rights = [f"{each}:folders.app.>" for each in ("subscribe", "stream", "publish") if each != lacking]
        certify(nodes[1], ",".join(rights), at=nodes)
        with pytest.raises(AccessDeniedError, match=lacking):
            async with nodes[1].follow_folder("app", tmp_path):
                pass


@pytest.mark.long_except("True")
@pytest.mark.parametrize("has_slow_follower", [False, True])
async def test_followers_spare_a_thin_uplink(autojump_clock, tmp_path, has_slow_follower):
    network, directories = Uplinks(), [tmp_path / str(number) for number in range(6)]
    async with open_nodes(7, network=network) as (office, *shops), trio.open_nursery() as nursery:
        network.up[office.peer_id] = 50_000
        if has_slow_follower:
            network.down[shops[0].peer_id] = 8_000
        nursery.start_soon(office.share_folder, "app", release(tmp_path / "dist", "one", 2_000_000))
        async with following((shops[0], directories[0])):
            await trio.sleep(3)
            async with following(*zip(shops[1:], directories[1:], strict=True)):
                await until_tag("one", *directories[1:], within_s=2.5 * 40)
                await until_tag("one", directories[0], within_s=400)
    assert network.sent[office.peer_id] < 2.2 * 2_000_000


async def test_leaves_wait_for_their_hub_that_follows(autojump_clock, tmp_path):
    async with open_fleet(4) as fleet:
        (office, *leaves), served = fleet.leaves, []
        nodes = [*fleet.hubs, *leaves]
        async with following(*((each, tmp_path / each.peer_id) for each in nodes)):
            dist = release(tmp_path / "dist", "one", 300_000)
            await office.share_folder("app", dist, progress=lambda each: served.append(each.done_bytes))
            await until_tag("one", *(tmp_path / each.peer_id for each in nodes))
    assert max(served) < 2.1 * 300_000


async def test_connected_leaves_do_not_wait_for_each_other(autojump_clock, tmp_path):
    async def keep_connected():
        while True:
            await one.ping(other.peer_id)
            await trio.sleep(5)

    async with open_fleet(2) as fleet, trio.open_nursery() as nursery:
        one, other = fleet.leaves
        await one.connect(other.listen_addrs()[0])
        nursery.start_soon(keep_connected)
        async with following((one, tmp_path / "one"), (other, tmp_path / "other")):
            with trio.fail_after(60):
                await fleet.hubs[0].share_folder("app", release(tmp_path / "dist", "new"))
        assert tag_in(tmp_path / "one") == tag_in(tmp_path / "other") == "new"
        nursery.cancel_scope.cancel()
