"""What `test_absent_crowds.py` shares with other tests."""

import trio

from dep2p import Lagged


async def greet(node, task_status):
    @node.on_request("greet", group="greeters")
    async def answer(who: str) -> str:
        return f"hello {who}"

    task_status.started()
    await trio.sleep_forever()


async def read(got, node, task_status):
    async with node.subscribe("orders") as orders:
        task_status.started()
        async for each in orders:
            got.append(each.count if isinstance(each, Lagged) else each.body)


async def is_settled(published):
    with trio.move_on_after(10) as scope:
        await published.wait()
    return not scope.cancelled_caught
