"""A copy whose node is stopping answers each read at once, even if it has nothing new."""

import pytest
import trio

from dep2p.node.history.capture.reading import follower
from dep2p.node.history.capture.recording.waiting_reads import WaitingReads
from tests.node.history.capture.hubs import hubs_and_app, publish


@pytest.mark.parametrize("is_local", [False, True], ids=["remote", "local"])
async def test_an_idle_reader_does_not_spin_on_it(autojump_clock, tmp_path, monkeypatch, is_local):
    waits, too_many = [], 20 + 2 * follower._LIVE_PAGES_PER_S

    async def counted(waiting, topic, after, deadline_s, wait=WaitingReads.wait):
        waits.append(deadline_s)
        if len(waits) >= too_many:  # a spin would keep virtual time from passing
            await trio.sleep(10)
        return await wait(waiting, topic, after, deadline_s)

    async with hubs_and_app(tmp_path, 1) as (_hubs, app, hub):
        async with (hub if is_local else app).subscribe("shop.>", durable="audit") as messages:
            await publish(app, [0])
            await anext(messages)
            monkeypatch.setattr(WaitingReads, "wait", counted)
            await hub.services().captures.drain()
            with trio.move_on_after(1):
                await anext(messages)
            assert 0 < len(waits) < too_many
