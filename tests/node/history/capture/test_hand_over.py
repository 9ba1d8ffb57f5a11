"""A durable name passes from one running subscription to the next."""

import pytest
import trio

from dep2p import SubscriptionTakenError
from dep2p.client import FeedEndedError
from dep2p.node.history.capture.sources import CaptureSource
from dep2p.protocols.capture.wire import Capture, HandedOver, HandOver, TakeOver
from tests.node.history.capture.capture_setup import fleet, reliably, take
from tests.node.history.capture.hand_over_setup import members
from tests.node.realm.rights.certificates import certify

COUNT = 100


@pytest.mark.long_except(
    "nodes-1-1-None",
    "nodes-1-2-None",
    "nodes-1-2-10",
    "clients-1-1-None",
    "clients-0-1-None",
    "clients-1-0-None",
    "clients-1-1-10",
)
@pytest.mark.parametrize("hangs_at", [None, 10])
@pytest.mark.parametrize(
    ("kind", "old", "new"), [("nodes", 1, 1), ("nodes", 1, 2), ("clients", 1, 1), ("clients", 0, 1), ("clients", 1, 0)]
)
async def test_only_a_message_whose_handler_hangs_is_repeated(autojump_clock, kind, old, new, hangs_at):
    begun = []

    async def read(member, hangs_at):
        async with member.subscribe("sensors.>", durable="x") as messages:
            async for message in messages:
                begun.append(number := int(message.body))
                await trio.sleep(30 if number == hangs_at else 0.03)
                if number == COUNT - 1:
                    return

    async def read_until_taken(member):
        with pytest.raises((SubscriptionTakenError, FeedEndedError), match="taken the durable name"):
            await read(member, hangs_at)

    async with members(kind) as realm, trio.open_nursery() as nursery:
        for number in range(COUNT):
            await realm[0].publish("sensors.a", b"%d" % number)
        await trio.sleep(1)
        nursery.start_soon(read_until_taken, realm[old])
        await trio.sleep(1)
        await read(realm[new], None)
    assert begun == sorted([*range(COUNT), *([] if hangs_at is None else [hangs_at])])


async def test_a_member_that_does_not_share_a_name_cannot_end_its_subscription(autojump_clock):
    async with fleet() as nodes:
        keeper, holder, guest = nodes
        certify(guest, "subscribe,queue-consume", at=nodes)
        async with holder.subscribe("sensors.>", durable="x") as messages:
            await trio.sleep(1)
            (reader,) = holder.services().captures._readers
            capture = Capture("sensors.>", False)
            name = {"capture": capture, "topic": "sensors.>", "durable": "x", "token": ""}
            requests = {keeper: TakeOver(**name), holder: HandOver(**name, epoch=reader._durable.saved().epoch)}
            for node, request in requests.items():
                await guest.services().captures.ask(CaptureSource(node.peer_id, capture), request, HandedOver)
            await reliably(keeper, [b"1"])
            assert await take(messages, 1) == [b"1"]
