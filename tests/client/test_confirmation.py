"""What a subscriber makes of a message reaches its publisher, even if the daemon pauses."""

import pytest
import trio

from dep2p import Realm
from dep2p.api.control.link import ConfirmOp
from dep2p.client import Client, HandlerError
from dep2p.client.transport import Transport
from dep2p.testing import MemoryNetwork


@pytest.mark.parametrize("rejects", [False, True])
async def test_a_confirmation_that_times_out_is_sent_again(autojump_clock, monkeypatch, rejects):
    lost, ask = [], Transport.perform

    async def lose_two(transport, op, *rest, **options):
        if isinstance(op, ConfirmOp) and len(lost) < 2:
            lost.append(op)
            await trio.sleep_forever()
        return await ask(transport, op, *rest, **options)

    monkeypatch.setattr(Transport, "perform", lose_two)
    host = MemoryNetwork().host()
    async with Client.embedded(Realm.generate("team"), host=host, identity=host.identity) as client:

        @client.on_message("valve")
        async def handle(body: bytes) -> None:
            if rejects:
                raise HandlerError("stuck")

        await trio.sleep(1)
        await client.publish_reliably("valve", b"open")
        await trio.sleep(60)
        assert len(lost) == 2
        assert not (await client.outbox.listing()).items
        assert len((await client.outbox.listing(failed=True)).items) == rejects


async def test_a_message_on_a_suspect_link_is_confirmed(autojump_clock):
    host = MemoryNetwork().host()
    async with Client.embedded(Realm.generate("team"), host=host, identity=host.identity) as client:

        @client.on_message("valve")
        async def handle(body: bytes) -> None:
            await trio.sleep(5)
            client._transport._link.core.is_suspect = True
            client._transport._link = None  # as when the next link has failed to open

        await trio.sleep(1)
        await client.publish_reliably("valve", b"open")
        await trio.sleep(60)
        assert not (await client.outbox.listing()).items
