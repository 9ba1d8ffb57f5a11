"""A program whose right or membership ends gets an error, and so does one whose peer is removed."""

from contextlib import asynccontextmanager

import pytest
import trio

from dep2p import AccessDeniedError, DeliveryFailedError, Dep2pError, NotMemberError, PeerNotFoundError
from dep2p.protocols.realm.ledger.terms import MemberTerms
from dep2p.protocols.rights.roles import Role
from dep2p.testing import MemoryNetwork, open_nodes
from tests.node.realm.realm_nodes import until
from tests.node.realm.rights.ended_access_setup import NEED_A_RIGHT, USES


@asynccontextmanager
async def pair(network=None):
    async with open_nodes(2, network=network or MemoryNetwork()) as (ann, bob):
        await ann.governance().rotate()
        await ann.governance().admit(bob.peer_id, MemberTerms(role=Role.MEMBER, name="bob"))
        await ann.queues.of().create("jobs")
        await bob.queues.of().create("jobs")
        for node in (ann, bob):
            node.sessions.serve("held", lambda session: session.wait_closed())
        await trio.sleep(5)
        with trio.fail_after(20):
            yield ann, bob


async def remove(ann):
    await ann.governance().remove("bob")


async def demote(ann):
    await ann.governance().admit("bob", MemberTerms(role=Role.RELAY))


@pytest.mark.parametrize("use", USES)
async def test_everything_that_a_removed_node_waits_for_ends_with_that_reason(autojump_clock, use):
    async with pair() as (ann, bob):
        with pytest.raises(Dep2pError, match="this node was removed"):
            async with USES[use](bob, ann.peer_id) as items:
                await remove(ann)
                await anext(aiter(items))
        with pytest.raises(Dep2pError, match="was removed"):
            async with USES[use](bob, ann.peer_id):
                pass


@pytest.mark.parametrize("use", NEED_A_RIGHT)
async def test_what_needs_a_right_ends_with_it(autojump_clock, use):
    async with pair() as (ann, bob):
        with pytest.raises(Dep2pError, match="lacks the right"):
            async with USES[use](bob, ann.peer_id) as items:
                await demote(ann)
                await anext(aiter(items))


async def test_what_needs_no_right_or_keeps_it_goes_on(autojump_clock):
    async with pair() as (ann, bob), bob.listen("note") as notes, bob.subscribe("news") as news:
        await ann.governance().admit("bob", MemberTerms(role=Role.READER))
        await trio.sleep(5)
        await ann.notify("bob", "note", b"a")
        await ann.publish("news", b"b")
        assert [(await anext(each)).body for each in (notes, news)] == [b"a", b"b"]


@pytest.mark.parametrize("use", ["consumer", "ordered consumer", "session"])
async def test_what_depends_on_a_removed_peer_ends_with_that_reason(autojump_clock, use):
    async with pair() as (ann, bob):
        with pytest.raises(Dep2pError, match=f"{bob.peer_id} was removed"):
            async with USES[use](ann, bob.peer_id) as items:
                await remove(ann)
                await anext(aiter(items))


async def test_messages_to_a_removed_member_fail_with_that_reason(autojump_clock):
    network = MemoryNetwork()
    async with pair(network) as (ann, bob):
        await ann.queues.at("bob").publish("jobs", b"")
        network.partition(ann.peer_id, bob.peer_id)
        waiting = await ann.delivery().send(bob.peer_id, "note", b"early")
        await trio.sleep(1)
        await remove(ann)
        for receipt in (waiting, await ann.delivery().send(bob.peer_id, "note", b"late")):
            with pytest.raises(DeliveryFailedError, match="was removed"):
                await receipt.wait()
        assert len(ann.delivery().lost()) == 2 and not ann.delivery().outbox()
        for send in (ann.request, ann.notify):
            with pytest.raises(NotMemberError, match="was removed"):
                await send(bob.peer_id, "note", b"")
            with pytest.raises(PeerNotFoundError, match="was removed"):
                await send("bob", "note", b"")
        with pytest.raises(NotMemberError, match="was removed"):
            await ann.queues.at(bob.peer_id).publish("jobs", b"")


async def test_a_request_in_flight_fails_with_the_removal(autojump_clock):
    async with pair() as (ann, bob):

        @bob.on_request("slow")
        async def _(_request):
            await remove(ann)
            await trio.sleep_forever()

        with pytest.raises(NotMemberError, match="was removed"):
            await ann.request("bob", "slow", b"")


async def test_a_removed_node_cannot_send_in_silence(autojump_clock):
    async with pair() as (ann, bob):
        waiting = await bob.delivery().send(ann.peer_id, "unhandled", b"")
        await remove(ann)
        await until(lambda: bob.membership().is_refused)
        with pytest.raises(DeliveryFailedError, match="this node was removed"):
            await waiting.wait()
        with pytest.raises(AccessDeniedError, match="this node was removed"):
            await bob.publish("news", b"", on_no_peers="ok")
