"""A node that lacks a key for a moment differs from one whose role gets none."""

from contextlib import AsyncExitStack, asynccontextmanager

import pytest
import trio
from trio.testing import MockClock

from dep2p import Dep2pError, Identity, InviteTerms, MemberTerms, Node, Realm, Role, SealedContentError, SealedNames
from dep2p.protocols.rights.seal_mark import MARK
from dep2p.testing import MemoryNetwork, open_nodes


async def test_a_payload_that_imitates_the_mark_does_not_leave_plain_between_epochs(autojump_clock: MockClock) -> None:
    async with open_nodes(1, sealed=SealedNames(queues=["pay"])) as (ann,):
        await ann.governance().rotate()
        ann.membership().admission.core.keyring.current = None
        with pytest.raises(SealedContentError):
            ann.membership().sealer.outgoing("queue", "pay", MARK + b"secret")


async def test_a_forwarder_of_no_audience_waits_for_no_key(autojump_clock: MockClock) -> None:
    async with open_nodes(2, sealed=SealedNames(topics=["hr"])) as (ann, relay):
        await ann.governance().rotate()
        await ann.governance().admit(relay.peer_id, MemberTerms(role=Role.RELAY))
        await trio.sleep(10)
        sealed, sealer = ann.membership().sealer.outgoing("topic", "hr", b"x"), relay.membership().sealer
        assert sealer.lacks_key(sealed) and not sealer.awaits_key(sealed)


@asynccontextmanager
async def leaf_that_misses_a_rotation(*, is_noticed):
    """Yield the network, two leaves of which the second is cut off from the hub, and what that one's handlers get."""
    network, got = MemoryNetwork(latency_s=0.01), []
    async with AsyncExitStack() as stack:

        async def start(realm, host):
            sealed = SealedNames(topics=["pay"], messages=["pay"])
            return await stack.enter_async_context(
                Node.open(realm, identity=host.identity, host=host, sealed=sealed, outbox="memory")
            )

        async def handle(message):
            got.append(message.body)

        host = network.host()
        hub = await start(Realm.governed("firm", admin=host.peer_id, authority=Identity.generate()), host)
        realm = Realm.from_invite(await hub.governance().invite(InviteTerms(uses=2, is_leaf=True))).realm
        sender, receiver = [await start(realm, network.host()) for _ in range(2)]
        receiver.on_notify("pay")(handle)
        receiver.on_notify("plain")(handle)
        await trio.sleep(10)
        await sender.connect(receiver.listen_addrs()[0])
        network.partition(hub.peer_id, receiver.peer_id)
        for connection in receiver.host.connections(hub.peer_id) if is_noticed else ():
            connection.abort("timed out")
        await hub.governance().rotate()
        await trio.sleep(1)
        yield network, sender, receiver, got


@pytest.mark.parametrize("is_noticed", [False, True], ids=["slow link", "no link"])
async def test_a_reliable_message_waits_for_a_key_that_the_hub_has_yet_to_bring(autojump_clock, is_noticed, caplog):
    async with leaf_that_misses_a_rotation(is_noticed=is_noticed) as (network, sender, receiver, got):
        receipts = [await sender.send(receiver.peer_id, "pay", each, reliable=True) for each in (b"1", b"2")]
        await trio.sleep(45)
        assert "waits up to 120 s for its key" in caplog.text
        assert got == []
        network.heal()
        for each in receipts:
            await each.wait()
        assert got == [b"1", b"2"]


async def test_messages_whose_key_stays_away_fail_before_those_behind_them_expire(autojump_clock):
    async with leaf_that_misses_a_rotation(is_noticed=True) as (_, sender, receiver, got):
        receipts = [await sender.send(receiver.peer_id, "pay", b"sealed", reliable=True) for _ in range(4)]
        await (await sender.send(receiver.peer_id, "plain", b"plain", reliable=True)).wait()
        for each in receipts:
            with pytest.raises(Dep2pError, match="a key that this node lacks"):
                await each.wait()
        assert got == [b"plain"]


async def test_a_key_that_the_hub_lacks_too_is_not_awaited(autojump_clock):
    async with open_nodes(1, sealed=SealedNames(topics=["pay"])) as (stranger,):
        sealed = stranger.membership().sealer.outgoing("topic", "pay", b"x")
    async with leaf_that_misses_a_rotation(is_noticed=False) as (network, _, receiver, _):
        network.heal()
        with trio.fail_after(10):
            await receiver.membership().wait_for_key(sealed)
        assert receiver.membership().sealer.awaits_key(sealed)
