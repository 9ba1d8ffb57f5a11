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
