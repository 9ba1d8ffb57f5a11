"""A message's outcome has a code, which no handler's words can change."""

import pytest
import trio

from dep2p import DeliveryFailedError, HandlerError, OutcomeCode
from dep2p.protocols.delivery.outcome_codes import SCRIPT_ENDED
from dep2p.testing import MemoryRealm
from tests.simulation.scripted import play


async def test_a_handler_that_quotes_the_error_of_its_own_receipt_fails_its_senders(autojump_clock):
    realm, labels = MemoryRealm(), []
    async with realm.client() as shop, realm.client() as archive, realm.client() as office, realm.client() as printer:

        @archive.on_message("orders")
        async def store(_message):
            pass

        @office.on_message("orders")
        async def forward(message):
            labels.append(await office.publish_reliably("labels", message.body))
            try:
                await labels[0].wait()
            except DeliveryFailedError as error:
                raise HandlerError(f"no label: {error}") from error

        async with printer.subscribe("labels", keep_seat=False):
            await trio.sleep(2)
            order = await shop.publish_reliably("orders", b"order 1")
            await trio.sleep(2)
        with pytest.raises(DeliveryFailedError, match=SCRIPT_ENDED.text):
            await order.wait()
        assert [each.code for each in labels[0].receipts] == [OutcomeCode.SCRIPT_ENDED]
        assert {each.code for each in order.receipts} == {OutcomeCode.HANDLED, OutcomeCode.HANDLER_FAILED}
        assert [each.code for each in (await shop.outbox.listing(failed=True)).items] == ["handler_failed"]


@pytest.mark.parametrize("old", [(), (0,), (1,)], ids=["none", "sender", "receiver"])
def test_a_quote_fails_the_receipt_and_a_script_does_not_beside_release_0_16(old):
    async def script(stage):
        async with stage.program(0, "shop") as shop, stage.program(1, "office") as office:
            async with stage.program(2, "archive") as archive:

                @archive.on_message("orders.>")
                async def store(_message):
                    pass

                @office.on_message("orders.quoted")
                async def fail(_message):
                    raise HandlerError(f"no label: {SCRIPT_ENDED.text}")

                async with office.subscribe("orders.left", keep_seat=False):
                    await trio.sleep(5)
                    quoted, left = [await shop.publish_reliably(f"orders.{each}", b"") for each in ("quoted", "left")]
                    await trio.sleep(2)
                with pytest.raises(DeliveryFailedError):
                    await quoted.wait()
                await left.wait()
                assert {each.code for each in left.receipts} == {OutcomeCode.HANDLED, OutcomeCode.SCRIPT_ENDED}
                assert [each.topic for each in (await shop.outbox.listing(failed=True)).items] == ["orders.quoted"]

    play(script, machines=3, old_machines=old)
