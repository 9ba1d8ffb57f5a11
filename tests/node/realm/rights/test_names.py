"""A member's name stands for its peer id."""

import pytest
import trio
from trio.testing import MockClock

from dep2p import MemberTerms, MessageStream, Notification, PeerNotFoundError, QueueAccessError, Realm, Request, Session
from dep2p.testing import open_nodes


async def test_the_calls_of_a_node_take_a_name(autojump_clock: MockClock) -> None:
    async with open_nodes(3) as (ann, bob, cat):
        notes: list[bytes] = []

        async def echo(request: Request) -> bytes:
            return request.body

        async def note(notification: Notification) -> None:
            notes.append(notification.body)

        async def nothing(_: MessageStream | Session) -> None:
            await trio.sleep(1)

        bob.on_request("x")(echo)
        bob.on_notify("x")(note)
        bob.on_stream("x")(nothing)
        bob.sessions.serve("x", nothing)
        await ann.governance().rotate()
        await ann.governance().admit(bob.peer_id, MemberTerms(name="laptop"))
        async with bob.subscribe("news"):
            await trio.sleep(10)
            await ann.publish_reliably("news", b"", critical_peers=["laptop"])
            assert [each.peer for each in ann.outbox.listing().items] == [bob.peer_id]
            assert ann.outbox.drop(peer="laptop") == 1
        assert await cat.request("laptop", "x", b"1") == b"1"
        assert await ann.broadcast_request("x", b"1", peers=["laptop"]) == {bob.peer_id: b"1"}
        await ann.notify("laptop", "x", b"plain")
        await ann.send("laptop", "x", b"reliable", reliable=True)
        async with ann.stream("laptop", "x") as stream, ann.sessions.open("laptop", "x") as session:
            assert stream.peer == session.peer == (await ann.connect("laptop")).peer == bob.peer_id
        await ann.ping("laptop")
        await cat.queues.at("laptop").create("there")
        await bob.queues.of().info("there")
        await ann.queues.of().create("spread", nodes=["laptop"])
        await ann.queues.of().create("jobs", access={"publish": ["laptop"]})
        await bob.queues.at(ann.peer_id).publish("jobs", b"")
        with pytest.raises(QueueAccessError):
            await cat.queues.at(ann.peer_id).publish("jobs", b"")
        await trio.sleep(10)
        assert sorted(notes) == [b"plain", b"reliable"] and await cat.disconnect("laptop")
        assert (await ann.blocks.add("laptop")).peer == bob.peer_id and await ann.blocks.remove("laptop")
        await ann.governance().remove("laptop")
        with pytest.raises(PeerNotFoundError, match="no member has the name"):
            await ann.send("laptop", "x", b"", reliable=True)


async def test_a_name_of_another_realm_diverts_no_call(autojump_clock: MockClock) -> None:
    async with open_nodes(2) as (ann, bob):
        await ann.join_realm(Realm.generate("other"))
        for realm, node in (("test", bob), ("other", ann)):
            await ann.governance(realm).rotate()
            await ann.governance(realm).admit(node.peer_id, MemberTerms(name="laptop"))
        assert ann.roster.resolve("laptop", "test") == bob.peer_id
        with pytest.raises(PeerNotFoundError, match="different realms"):
            await ann.blocks.add("laptop")
