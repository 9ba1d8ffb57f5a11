"""`check` on the member with the lower limit names it."""

import trio

from dep2p.config.loader import load_config
from dep2p.control.monitor import MonitorQuery
from dep2p.daemon.api.context import open_control
from dep2p.daemon.api.monitor import service
from tests.kinds.sizes.rollout import MIB, around, each_large, rollout


async def ignore(_message):
    pass


@each_large
async def test_check_names_the_setting_and_the_sender_first(autojump_clock, large, tmp_path, monkeypatch):
    async def plenty(_directory):
        return 10**12

    monkeypatch.setattr(service, "free_bytes", plenty)
    async with rollout() as world:
        high, low = await world.add(), await world.add(MIB, leaf=True)
        low.on_message("news")(ignore)
        async with open_control(low, load_config(flags={"node.data_dir": str(tmp_path)}, environ={})) as control:
            await trio.sleep(5)
            for body in around(large):
                await high.publish("news", body)
                await trio.sleep(0.02)
            await trio.sleep(60)
            first, *others = (await service.NodeMonitor(control).view(MonitorQuery())).attention
    assert first.text.endswith("limits.message_bytes_max is 1.0 MiB here, and larger ones came from n0")
    assert others and all(each.todo.startswith("Raise limits.message_bytes_max first") for each in others)
