"""What a member stores or passes on for others must have its author's signature."""

from unittest.mock import patch

import pytest
import trio
from msgspec import structs

from dep2p import DeliveryFailedError
from dep2p.node.delivery.base.signatures import sign_records
from dep2p.testing import open_nodes
from tests.node.delivery.forwarding.holders_setup import visit_and_publish, visit_and_read
from tests.node.delivery.log.log_setup import in_a_fleet
from tests.node.history.capture.capture_setup import fleet as capturing
from tests.node.history.capture.repair_setup import stored


def forging(module):
    """Make a module sign other content in the place of each body ``forged``."""

    def sign_other(author, records, sign):
        changed = [structs.replace(each, data=b"other") if each.data == b"forged" else each for each in records]
        return sign_records(author, changed, sign)

    return patch(f"dep2p.node.delivery.{module}.sign_records", sign_other)


async def test_a_capture_does_not_confirm_a_wrong_signature(autojump_clock):
    async with capturing(2) as (_hub, device):
        with forging("sending.frames"):
            published = await device.publish_reliably("sensors.a", b"forged")
            with pytest.raises(DeliveryFailedError, match="author's signature"):
                await published.wait()


@pytest.mark.parametrize("records_per_frame", [1, 3])
async def test_a_capture_refuses_a_forgery_that_arrives_behind_a_true_message(
    autojump_clock, monkeypatch, records_per_frame
):
    monkeypatch.setattr("dep2p.node.delivery.sending.frames.RECORDS_MAX", records_per_frame)
    async with capturing(2, options={"capture": "a.>"}) as (hub, device):
        await (await device.publish_reliably("a.0", b"true")).wait()
        with forging("sending.frames"):
            for body in (b"true", b"forged", b"true"):
                await device.publish_reliably("a.0", body)
            await trio.sleep(10)
            assert set(await stored(hub)) == {b"true"}


@in_a_fleet
async def test_a_parcel_with_a_wrong_signature_reaches_nobody(fleet):
    await fleet.leave_subscribed("reader", "a")
    with forging("forwarding.packing"):
        await visit_and_publish(fleet, [b"true"])
        assert await visit_and_read(fleet) == [b"true"]
        await visit_and_publish(fleet, [b"forged"])
    assert await visit_and_read(fleet) == []


@in_a_fleet
async def test_a_forged_parcel_behind_a_true_one_reaches_nobody(fleet):
    await fleet.leave_subscribed("reader", "a")
    with forging("forwarding.packing"):
        await visit_and_publish(fleet, [b"true"])
        await visit_and_publish(fleet, [b"forged"])
    assert fleet.hub.delivery().counters()["parcels_stored"] == 2
    assert b"forged" not in await visit_and_read(fleet)


async def test_a_table_of_readers_with_a_wrong_signature_is_not_believed(autojump_clock):
    async with open_nodes(2) as (author, reader), reader.subscribe("true"):
        await trio.sleep(5)
        await author.publish_reliably("true", b"")
        await trio.sleep(5)
        known = author.delivery().topics.readers.known
        with patch.object(reader.delivery().context, "sign", return_value=bytes(64)):
            async with reader.subscribe("forged"):
                await trio.sleep(5)
                assert [each.filter for each in known.directory.get(reader.peer_id).table.rows] == ["true"]
