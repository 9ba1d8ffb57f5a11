"""Replacing a handler, together with concurrency, seats and a second realm."""

import trio

from dep2p import Realm
from tests.node.history.capture.concurrent_handlers_setup import COUNT, Work, realm

__all__ = ["realm"]


async def test_a_concurrent_durable_handler_is_replaced_without_loss_or_repeat(autojump_clock, realm):
    work = Work()
    async with realm[1]() as member:
        for _ in range(3):
            member.on_message("shop.>", durable="x", replace=True, concurrency=4, order_by="topic")(work.handle)
            await trio.sleep(2)
        await trio.sleep(20)
    assert sorted(work.done) == list(range(COUNT))


async def test_the_same_durable_name_in_a_realm_that_is_joined_later_replaces_nothing(autojump_clock, realm):
    hub, work = realm[0], Work()
    hub.on_message("shop.0", durable="x")(work.handle)
    await hub.handlers_ready()
    await hub.join_realm(Realm.generate("other"))
    await hub.queues.of("other").create("orders", {"capture": "shop.>"})
    hub.on_message("shop.0", durable="x", realm="other")(Work().handle)
    await trio.sleep(20)
    await hub.publish("shop.0", b"%d" % COUNT, realm="team")
    await trio.sleep(2)
    assert work.done == list(range(0, COUNT + 1, 5))


async def test_a_replaced_handler_leaves_no_kept_seat_for_a_later_one(autojump_clock, realm, caplog):
    (hub, program), work = realm, Work()
    async with program() as member:
        for number in range(4):
            member.on_message("cell", replace=True, keep_seat=True)(work.handle)
            await trio.sleep(3)
            if number:  # the first handler ends without a message
                await hub.publish_reliably("cell", b"%d" % number)
                await trio.sleep(3)
    assert work.done == [1, 2, 3]
    assert "missed" not in caplog.text


async def test_the_successor_of_a_stuck_handler_reports_the_lost_backlog(autojump_clock, realm, caplog):
    (hub, program), successor = realm, Work()
    async with program() as member:
        member.on_message("cell.>")(Work().handle)  # it acknowledges the messages, so the hub forgets them
        member.on_message("cell.a")(Work(stuck=0).handle)
        await trio.sleep(3)
        for number in range(3):
            await (await hub.publish_reliably("cell.a", b"%d" % number)).wait()
        member.on_message("cell.a", replace=True)(successor.handle)
        await trio.sleep(20)
    assert "'cell.a' missed 3 messages" in caplog.text
