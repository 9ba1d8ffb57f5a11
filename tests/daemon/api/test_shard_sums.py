"""The dashboard's readings of distributed queues run beside the node, and must not end it."""

import trio

from dep2p.control.monitor import BacklogRow
from dep2p.daemon.api.monitor.shard_sums import ShardSums
from dep2p.node.queues.public.queues import Queues
from tests.daemon.api.monitor_setup import watched


async def test_a_fault_in_a_reading_is_logged_once_and_shows_no_counts(autojump_clock, monkeypatch, caplog):
    async def fail(*_arguments):
        raise ValueError("a fault")

    async with watched() as (_, _, control):
        monkeypatch.setattr(Queues, "info", fail)
        sums = ShardSums(control)
        for _ in range(2):
            await sums.refresh([("test", "jobs")], ("", ""))
            await trio.sleep(10)
        assert sums.queue_row(BacklogRow(key="", name="jobs", realm="test", state="idle", waiting=0)).waiting is None
    assert caplog.text.count("could not read the shards") == 1
    caplog.clear()
