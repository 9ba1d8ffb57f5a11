"""A removed member relays for no member, although members may use strangers' relays that they have dialled."""

from collections.abc import Callable
from contextlib import suppress

import pytest
import trio

from dep2p import Dep2pError, InviteTerms, MemberTerms, Node, Realm, Role

pytestmark = [pytest.mark.real, pytest.mark.timeout(240)]


async def until(condition: Callable[[], bool]) -> None:
    with trio.fail_after(60):
        while not condition():  # noqa: ASYNC110  (addresses have no event)
            await trio.sleep(0.02)


def is_reached_through(node: Node, relay: Node) -> bool:
    return any(f"{relay.peer_id}/p2p-circuit" in addr for addr in node.listen_addrs())


async def test_a_node_gives_up_the_relay_that_it_removed_and_does_not_return_to_it() -> None:
    async with Node.open(Realm.generate("team"), relay="client") as ann:
        invite = await ann.governance().invite(InviteTerms(member=MemberTerms(role=Role.RELAY)))
        async with Node.open(Realm.from_invite(invite).realm, relay="open") as stolen:
            await until(lambda: is_reached_through(ann, stolen))
            await ann.governance().remove(stolen.peer_id)
            await until(lambda: not is_reached_through(ann, stolen))
            await stolen.leave_realm(None)  # it poses as a public relay now
            await ann.disconnect(stolen.peer_id)
            with suppress(Dep2pError):
                await ann.connect(stolen.listen_addrs()[0])
            async with Node.open(relay="open") as public:
                await ann.connect(public.listen_addrs()[0])
                await until(lambda: is_reached_through(ann, public))
                assert not is_reached_through(ann, stolen)


@pytest.mark.parametrize("is_member", [False, True])
async def test_an_admin_that_only_a_relay_reaches_admits_a_newcomer_and_removes_it(is_member: bool) -> None:
    async with (
        Node.open(relay="server" if is_member else "open") as relay,
        Node.open(Realm.generate("team"), listen=[], relay="client") as ann,
    ):
        if is_member:
            invite = await ann.governance().invite(InviteTerms(member=MemberTerms(role=Role.RELAY)))
            await relay.join_realm(Realm.from_invite(invite).realm)
        await ann.connect(relay.listen_addrs()[0])
        await until(lambda: is_reached_through(ann, relay))
        invite = await ann.governance().invite()
        async with Node.open(Realm.from_invite(invite).realm, listen=[], relay="client") as bob:
            await until(lambda: ann.membership().verified_connection(bob.peer_id) is not None)
            assert all("p2p-circuit" in each.remote_addr for each in ann.host.connections(bob.peer_id))
            await ann.governance().remove(bob.peer_id)
            assert ann.membership().verified_connection(bob.peer_id) is None
