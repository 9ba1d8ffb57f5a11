"""A member that an admin invites with `--replace` gets what waited for the old one."""

from contextlib import AsyncExitStack

import pytest
import trio

from dep2p import InviteTerms, MemberTerms, Realm
from dep2p.errors import NoPeersSubscribedError
from dep2p.node.delivery.types import AWAITS_SUCCESSOR
from tests.node.delivery.lane_choice.client_lanes_setup import publish as publish_for_client
from tests.node.delivery.log.log_setup import WEEK_S, in_a_fleet, numbers, publish_as_batch, read


async def invite(fleet, machine, **terms):
    made = Realm.from_invite(await fleet.hub.governance().invite(InviteTerms(**terms)))
    fleet.invites[machine] = made.realm.with_bootstrap(made.addrs)


async def dead_display(fleet):
    await invite(fleet, "old", member=MemberTerms(name="display"))
    await fleet.leave_subscribed("old", "a")


@pytest.mark.parametrize("is_leaf", [False, True])
def test_the_successor_gets_the_backlog_before_new_messages(tmp_path, is_leaf):
    async def story(fleet):
        await dead_display(fleet)
        async with fleet.running("site", is_leaf=is_leaf) as site:
            published = [await site.publish_reliably("a", each, ttl_s=WEEK_S) for each in numbers(3)]
            await invite(fleet, "new", replaces="display")
            async with fleet.running("new") as new:
                assert {each.code for each in site.delivery().outbox()} == {AWAITS_SUCCESSOR.code}
                async with new.subscribe("a") as messages:
                    await trio.sleep(0.2)
                    await site.publish_reliably("a", b"3")
                    assert await read(messages) == numbers(4)
            assert {each.acknowledged_by for each in published} == {(new.peer_id,)}
            assert not site.delivery().outbox() + site.delivery().lost()

    in_a_fleet(story)(tmp_path)


@pytest.mark.long_except("True")
@pytest.mark.parametrize("is_leaf", [False, True])
def test_a_site_that_was_cut_off_meanwhile_sends_each_message_once(tmp_path, is_leaf):
    async def story(fleet):
        await dead_display(fleet)
        async with fleet.running("site", is_leaf=is_leaf) as site:
            await site.publish_reliably("a", b"0", ttl_s=WEEK_S)
            await fleet.cut(site, fleet.hub)
            await site.publish_reliably("a", b"1", ttl_s=WEEK_S)
        await invite(fleet, "new", replaces="display")
        fleet.network.heal()
        async with fleet.running("new") as new, new.subscribe("a") as messages, fleet.running("site") as site:
            assert await read(messages) == numbers(2)
            assert not site.delivery().outbox() + site.delivery().lost()

    in_a_fleet(story)(tmp_path)


@in_a_fleet
async def test_what_a_new_capture_has_taken_over_is_gone_after_a_restart(fleet):
    """Its numbers in the old lane differ from those in the new one."""
    async with fleet.running("site") as site:
        async with fleet.running("old") as old:
            await old.queues.of().create("history", {"capture": "a"})
            await trio.sleep(5)
            await (await site.publish_reliably("a", b"0")).wait()
        waiting = await site.publish_reliably("a", b"1", ttl_s=WEEK_S)
        await fleet.hub.governance().remove(old.peer_id)
        await fleet.hub.queues.of().create("next", {"capture": "a"})
        await waiting.wait()
    async with fleet.running("site") as site:
        assert not site.delivery().counters().get("messages_restored")


@pytest.mark.parametrize("is_leaf", [False, True])
def test_what_is_accepted_between_the_invite_and_the_successor_reaches_its_readers(tmp_path, is_leaf):
    async def story(fleet):
        await invite(fleet, "old", member=MemberTerms(name="display"))
        async with fleet.running("site", is_leaf=is_leaf) as site:
            async with fleet.running("old") as old, old.subscribe("a") as messages:
                await old.queues.of().create("history", {"capture": "a"})
                await trio.sleep(5)
                await site.publish_reliably("a", b"before")
                await read(messages, 5)
            await invite(fleet, "new", replaces="display")
            await trio.sleep(5)
            with pytest.raises(NoPeersSubscribedError):
                await site.publish_reliably("a", b"refused")
            async with site.subscribe("a") as dashboard:
                published = await site.publish_reliably("a", b"0", ttl_s=WEEK_S)
                await read(dashboard, 120)
                await published.wait()
            async with fleet.running("new") as new:
                await new.queues.of().create("history", {"capture": "a"})
                await trio.sleep(5)
                await site.publish_reliably("a", b"1", ttl_s=WEEK_S)
                async with new.subscribe("a") as messages, new.subscribe("a", since_s=WEEK_S) as history:
                    await site.publish_reliably("a", b"2")
                    assert await read(messages) == await read(history) == numbers(3)
            assert not site.delivery().outbox() + site.delivery().lost()

    in_a_fleet(story)(tmp_path)


@in_a_fleet
async def test_a_batch_for_a_member_without_programs_does_not_overtake_the_backfill_of_its_new_capture(fleet):
    async with fleet.running("site") as site, fleet.running("new") as new:
        async with fleet.running("old") as old:
            await old.queues.of().create("history", {"capture": "a.>"})
            await trio.sleep(5)
        await site.publish_reliably("a.0", b"earlier", ttl_s=WEEK_S)
        async with AsyncExitStack() as handles:
            for number in range(3):
                await handles.enter_async_context(await new.join(f"a.{number}"))
            await trio.sleep(5)
            fleet.network.partition(site.peer_id, new.peer_id)
            fleet.network.partition(site.peer_id, fleet.hub.peer_id)
            await publish_as_batch(site, numbers(6))
            await fleet.hub.governance().remove(old.peer_id)
            await new.queues.of().create("next", {"capture": "a.>"})
            await trio.sleep(2)
            fleet.network.heal()
            await trio.sleep(60)
        async with new.queues.of().export("next") as stored:
            assert [each.body async for each in stored] == [b"earlier", *numbers(6)]


@in_a_fleet
async def test_a_clients_message_waits_for_the_successor_of_a_capture(fleet):
    await invite(fleet, "old", member=MemberTerms(name="archive"))
    async with fleet.running("old") as old:
        await old.queues.of().create("history", {"capture": "a"})
        await trio.sleep(5)
    await invite(fleet, "new", replaces="archive")
    await trio.sleep(5)
    await publish_for_client(fleet.hub, "sensor", "a", b"0")
    async with fleet.running("new") as new:
        await new.queues.of().create("history", {"capture": "a"})
        async with new.subscribe("a", since_s=WEEK_S) as history:
            assert await read(history, 30) == [b"0"]


@pytest.mark.parametrize("choice", ["peer", "id", "all"])
def test_a_replay_of_what_the_old_member_has_missed_reaches_its_successor(tmp_path, choice):
    async def story(fleet):
        await dead_display(fleet)
        hub, commands = fleet.hub, []
        await hub.publish_reliably("a", b"price", ttl_s=10)
        await hub.send("display", "command", b"restock", reliable=True)
        await trio.sleep(20)
        await invite(fleet, "new", replaces="display")
        async with fleet.running("new") as new, new.subscribe("a") as messages:

            @new.on_notify("command")
            async def obey(command: bytes) -> None:
                commands.append(command)

            await trio.sleep(30)
            lost = hub.outbox.listing(failed=True).items
            assert [each.successor for each in lost] == [new.peer_id] * 2
            chosen = {"peer": [{"peer": "display"}], "id": [{"message_id": each.id} for each in lost], "all": [{}]}
            assert sum([await hub.outbox.replay(**each, expired=True) for each in chosen[choice]]) == 2
            assert [each for each in await read(messages) if isinstance(each, bytes)] == [b"price"]
            assert commands == [b"restock"] and not hub.delivery().lost()

    in_a_fleet(story)(tmp_path)
