"""Shared values and folders, on every opening."""

from tests.kinds.openings.world import covers


@covers(Node="values")
async def test_values_are_written_and_followed(program, peer):
    prices = await program.values("prices", int)
    assert (await prices.replace({"tea": 120, "jam": 300})).added == ("tea", "jam")
    assert (await prices.get("tea"), await prices.get("none")) == (120, None)
    async with prices.follow() as view:
        changes = await view.changes()
        await peer.values("prices", int).set("milk", 90, expiry_s=0.5)
        assert [(await anext(changes)).value for _ in range(2)] == [90, None]
        await prices.delete("jam")
        assert (await anext(changes)).is_deleted
        assert dict(await view.items()) == {"tea": 120}
        assert view.is_current


@covers(Node="share_folder follow_folder folder_status")
async def test_a_folder_is_shared_and_followed(program, me, peer, folder):
    (dist := folder / "dist").mkdir()
    for name, sharer, follower, member in (("out", program, peer, peer.peer_id), ("in", peer, program, me)):
        (dist / "tag").write_text(name)
        async with follower.follow_folder(name, folder / name) as versions:
            shared = await sharer.share_folder(name, dist)
            version = await anext(versions)
            assert (version.id, (folder / name / "current/tag").read_text()) == (shared.id, name)
            status = await program.folder_status(name)
            assert [(each.peer, each.version, each.is_behind) for each in status.followers] == [
                (member, shared.id, False)
            ]
