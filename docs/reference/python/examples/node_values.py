"""Share a price list (node).

Shows: Node.values, SharedValues, ValueView, ValueChange, ValueDifferences
"""

import trio

from dep2p.testing import open_nodes


async def main() -> None:
    async with open_nodes(2) as (office, shop):
        prices = office.values("prices", int)
        print((await prices.replace({"tea": 120, "jam": 300})).added)  # ('tea', 'jam')
        async with shop.values("prices", int).follow() as view:
            print(view["tea"], view.is_current)  # 120 True
            changes = view.changes()
            await prices.delete("jam")
            change = await anext(changes)
            print(change.key, change.is_deleted)  # jam True


trio.run(main)
