"""Through a restart of its daemon or program, each subscription gets its reliable messages once, and nobody waits."""

import logging
from unittest.mock import patch

import pytest
import trio

from dep2p import Dep2pError
from tests.node.delivery.daemons import Readers, Received, at_a_site, run_at_a_site, send


@at_a_site
async def test_two_processes_that_take_turns_get_each_message_once(site):
    home = await site.daemon()
    async with home.client() as one, home.client() as two, home.client() as logger, Readers() as readers:
        await readers.start(logger.subscribe("news", keep_seat=False))
        turns = [await readers.start(one.subscribe("news", keep_seat=True))]
        await trio.sleep(3)
        await home.restart()
        for number, leader in enumerate((two, one)):
            await trio.sleep(100)
            turns[-1].stop()
            await trio.sleep(1)
            await send(logger, b"%d" % number)
            turns.append(await readers.start(leader.subscribe("news", keep_seat=True)))
        await trio.sleep(100)
    assert turns == [[], [b"0"], [b"1"]]


@at_a_site
async def test_a_worker_that_is_replaced_in_an_outage_leaves_nothing_to_a_later_one(site):
    home = await site.daemon()
    async with home.client() as stays, Readers() as readers:
        got = [await readers.start(stays.subscribe("news", keep_seat=True))]
        async with home.client() as ends:
            ending = await readers.start(ends.subscribe("news", keep_seat=True))
            await trio.sleep(3)
            await home.stop()
            ending.stop()
            await trio.sleep(20)
        await home.start()
        async with home.client() as heir, home.client() as third, Readers() as later:
            got.append(await later.start(heir.subscribe("news", keep_seat=True)))
            await send(heir, b"0")
            await trio.sleep(20)
            got.append(await later.start(third.subscribe("news", keep_seat=True)))
            await trio.sleep(70)
    assert got == [[b"0"], [b"0"], []]


@at_a_site
async def test_a_program_that_subscribes_anew_after_each_error_misses_nothing(site):
    home, got = await site.daemon(), Received()

    async def retry():
        while True:
            try:
                await got.read(service.subscribe("news"))
            except Dep2pError:
                await trio.sleep(20)

    async with home.client(reconnect_s=0) as service, home.client() as logger, Readers() as readers:
        await readers.start(logger.subscribe(">", keep_seat=False))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(retry)
            await trio.sleep(3)
            for number in range(3):
                await home.restart()
                await trio.sleep(6)
                await send(logger, b"%d" % number)
                await trio.sleep(15)
            await trio.sleep(100)
            nursery.cancel_scope.cancel()
    assert got == [b"0", b"1", b"2"]


@at_a_site
async def test_reboots_in_a_row_bring_no_repeat_and_no_gap(site):
    home = await site.daemon()
    for number, run_s in enumerate((5, 5, 90, 5)):
        async with home.client() as service, Readers() as readers:
            got = await readers.start(service.subscribe("news", keep_seat=True))
            await send(service, b"%d" % number)
            await trio.sleep(run_s)
            await home.stop()
        await home.start()
        assert got == [b"%d" % number]


@at_a_site
async def test_after_a_reboot_a_queued_publish_waits_for_the_next_run_of_a_script(site):
    home, peer = await site.pair()
    async with home.client() as script, Readers() as readers:
        await readers.start(script.subscribe("news"))
        await trio.sleep(10)
        await home.stop()
    await home.start()
    await peer.connect(home)
    async with home.client() as script, script.subscribe("news"):
        await trio.sleep(2)
    await trio.sleep(20)
    await peer.control.node.publish("news", b"queued", on_no_peers="queue")
    await trio.sleep(10)
    async with home.client() as script, Readers() as readers:
        got = await readers.start(script.subscribe("news"))
        await trio.sleep(10)
    assert got == [b"queued"]


@at_a_site
async def test_a_new_subscription_does_not_wait_for_another_to_reconnect(site):
    home, hub = await site.pair()
    async with home.client() as gateway, hub.client() as admin, Readers() as readers:
        await admin.queues.of("team").create("events", {"capture": "news"})
        await trio.sleep(3)
        await readers.start(gateway.subscribe("news", durable="audit"))
        await hub.stop()
        await home.restart()
        await trio.sleep(90)
        with trio.fail_after(0.1):
            async with gateway.subscribe("news", keep_seat=False):
                pass


@at_a_site
async def test_a_new_subscription_waits_for_its_daemon_no_longer_than_a_call(site):
    home = await site.daemon()
    async with home.client(call_reconnect_s=3) as gateway, Readers() as readers:
        await readers.start(gateway.subscribe("news"))
        await home.stop()
        await trio.sleep(5)
        with trio.fail_after(3.5), pytest.raises(Dep2pError):
            await Received().read(gateway.subscribe("news", keep_seat=False))


def test_a_deploy_to_a_new_directory_reports_only_the_messages_that_one_browser_left(tmp_path, caplog):
    async def story(site):
        home = await site.daemon()
        async with home.client() as old, Readers() as readers:
            for _ in range(9):
                await readers.start(old.subscribe("news", keep_seat=True))
            async with old.subscribe("news", keep_seat=True):
                await send(old, *[b"x"] * 5)
                await trio.sleep(3)
        await trio.sleep(1)
        with patch("dep2p.client.transport._command_marks", return_value="new directory"):
            new = home.client()
        async with new as gateway, gateway.subscribe("news", keep_seat=True):
            await trio.sleep(70)

    caplog.set_level(logging.INFO, "dep2p.delivery")
    run_at_a_site(story, tmp_path)
    assert sum(each.args[0] for each in caplog.records if "are dropped" in each.msg) == 5


@pytest.mark.parametrize("reader", ["worker", "another member"])
def test_after_a_reboot_a_script_that_has_come_and_gone_holds_up_no_receipt(tmp_path, reader):
    async def story(site):
        home, peer = await site.pair()
        async with home.client() as script, Readers() as readers:
            await readers.start(script.subscribe("news"))
            await trio.sleep(10)
            await home.stop()
        await home.start()
        await peer.connect(home)
        async with home.client() as script, script.subscribe("news"):
            await trio.sleep(1)
        await trio.sleep(10)
        async with home.client() as here, peer.client() as author, Readers() as readers:
            await readers.start(here.subscribe("news", group="g") if reader == "worker" else author.subscribe("news"))
            with trio.fail_after(1):
                await send(author, b"1")

    run_at_a_site(story, tmp_path)
