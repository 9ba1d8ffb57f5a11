"""A clock that was wrong, and has been corrected, neither expires a fresh message nor lets a stale one pass."""

import pytest
import trio

from bench.harness.virtual_time import run_in_folder
from dep2p import Realm
from dep2p.node.delivery.base.ages import MessageAges
from dep2p.testing import MemoryNetwork
from dep2p.testing.virtual_time import VirtualClocks
from tests.node.delivery.log.log_setup import WEEK_S, Fleet, numbers
from tests.node.delivery.log.restore_setup import Machine, accept


@pytest.mark.parametrize("wrong_by_s", [-86_400, 86_400])
def test_a_message_survives_a_restart_soon_after_the_correction(wrong_by_s):
    clocks = VirtualClocks()

    async def received(root):
        network, realm = MemoryNetwork(), Realm.generate("team")
        ann, bob = Machine(network, realm, root / "ann"), Machine(network, realm, root / "bob")
        clocks.offsets_s[None] = wrong_by_s
        async with ann.running() as sender:
            await trio.sleep(3)
            clocks.offsets_s.clear()
            await accept(sender, bob, b"new")
        async with bob.running() as receiver, ann.running(receiver):
            await trio.sleep(10)
        return bob.got

    assert run_in_folder(received, 0, clocks) == [b"new"]


DAY_S = 86_400


def handled_after(story):
    """Return what the hub's handler gets of a story, in which ``clocks.offsets_s[None]`` sets the clock."""
    clocks, got = VirtualClocks(), []

    async def main(root):
        fleet = Fleet(root)
        async with fleet.running("hub") as fleet.hub, fleet.running("site"):
            pass

        async def send(site, *bodies, ttl_s=WEEK_S):
            for body in bodies:
                await site.send(fleet.hub.peer_id, "news", body, reliable=True, ttl_s=ttl_s)

        await story(fleet, clocks.offsets_s, send)
        clocks.offsets_s.clear()
        async with fleet.running("hub") as hub, fleet.running("site") as site:

            @hub.on_notify("news")
            async def take(notification):
                got.append(notification.body)

            await site.connect(hub.listen_addrs()[0])
            await trio.sleep(60)
            got.append(f"{site.outbox.listing().lost} lost")
            await site.outbox.replay(expired=True)
            await trio.sleep(60)
            assert not site.outbox.listing().lost

    run_in_folder(main, 0, clocks)
    return got


@pytest.mark.long_except("False")
@pytest.mark.parametrize("is_set_while_running", [False, True])
def test_what_was_accepted_under_an_old_date_is_fresh(is_set_while_running):
    async def story(fleet, offsets_s, send):
        for body in (b"0", b"1"):
            offsets_s[None] = -90 * DAY_S
            async with fleet.running("site") as site:
                await send(site, body)
                if is_set_while_running:
                    offsets_s.clear()

    assert handled_after(story) == [b"0", b"1", "0 lost"]


def test_time_switched_off_counts_once_the_clock_is_set():
    async def story(fleet, offsets_s, send):
        async with fleet.running("site") as site:
            await send(site, b"stale", ttl_s=600)
        await trio.sleep(3_600)
        offsets_s[None] = -90 * DAY_S
        async with fleet.running("site") as site:
            await send(site, b"fresh", ttl_s=600)
            offsets_s.clear()

    assert handled_after(story) == [b"fresh", "1 lost", b"stale"]


@pytest.mark.long
def test_all_that_one_boot_in_the_future_expires_can_be_replayed_in_order():
    async def story(fleet, offsets_s, send):
        async with fleet.running("site") as site:
            await send(site, *numbers(1_200))
        offsets_s[None] = 365 * DAY_S
        async with fleet.running("site", delivery_lost_items_max=10):
            pass

    assert handled_after(story) == ["1200 lost", *numbers(1_200)]


async def test_the_start_after_a_kill_does_not_take_the_run_for_downtime(autojump_clock):
    notes = {}
    ages = MessageAges(notes, notes.__setitem__, lambda _off_s: None, lambda _slept_s: None)
    await trio.sleep(300)
    ages.note_running()
    await trio.sleep(2)
    assert MessageAges(
        notes, notes.__setitem__, lambda _off_s: None, lambda _slept_s: None
    ).downtime_s == pytest.approx(2, abs=0.1)
