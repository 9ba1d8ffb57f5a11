"""The programs of a daemon get the errors that those of a node get, and do not reconnect past them."""

import asyncio
from contextlib import AsyncExitStack, ExitStack

import pytest

from dep2p import Dep2pError
from dep2p.calls.credentials import Realm
from dep2p.client import Client
from dep2p.protocols.realm.ledger.terms import InviteTerms, MemberTerms
from dep2p.protocols.rights.roles import Role
from dep2p.topic_types import Lagged
from tests.cli.real_daemons_setup import WAIT_S, Person
from tests.node.realm.rights.ended_access_setup import NEED_A_RIGHT, USES

pytestmark = [pytest.mark.real, pytest.mark.timeout(300)]


async def ending_of(client, other, use, opened):
    try:
        async with USES[use](client, other) as items:
            opened.set()
            async for item in items:
                assert isinstance(item, Lagged), item
    except Dep2pError as error:
        return str(error)
    finally:
        opened.set()


async def endings(client, other, uses, change):
    opened = {use: asyncio.Event() for use in uses}
    tasks = {use: asyncio.create_task(ending_of(client, other, use, opened[use])) for use in uses}
    for event in opened.values():
        await event.wait()
    assert not [(use, task.result()) for use, task in tasks.items() if task.done()]
    await change
    await asyncio.wait(tasks.values(), timeout=WAIT_S)
    return {use: task.result() if task.done() else "goes on" for use, task in tasks.items()}


async def story(desk, laptop):
    async with AsyncExitStack() as stack:
        ann, bob = [await stack.enter_async_context(Client.open(data_dir=each.directory)) for each in (desk, laptop)]

        async def bob_is(role):
            async with asyncio.timeout(WAIT_S):
                while not (await bob.realms())[0].members_up or role not in [  # noqa: ASYNC110
                    each.role for each in (await bob.governance().ledger()).members
                ]:
                    await asyncio.sleep(0.05)

        await ann.join_realm(Realm.generate("team"))
        governance, own = ann.governance(), (await ann.status()).peer_id
        invite = await governance.invite(InviteTerms(member=MemberTerms(role=Role.MEMBER, name="bob")))
        await bob.join_realm(Realm.from_invite(invite).realm)
        await ann.queues.of().create("jobs")
        await stack.enter_async_context(ann.sessions.accept("held"))
        await bob_is("member")
        ended = await endings(bob, own, NEED_A_RIGHT, governance.admit("bob", MemberTerms(role=Role.RELAY)))
        assert not {use: text for use, text in ended.items() if "lacks the right" not in str(text)}
        await governance.admit("bob", MemberTerms(role=Role.MEMBER))
        await bob_is("member")
        ended = await endings(bob, own, USES, governance.remove("bob"))
        assert not {use: text for use, text in ended.items() if "this node was removed" not in str(text)}


def test_each_feed_of_a_client_ends_with_the_right_or_the_membership(tmp_path_factory):
    with ExitStack() as stack:
        root = tmp_path_factory.mktemp("ended")
        people = [stack.enter_context(Person(root, name)) for name in ("desk", "laptop")]
        for person in people:
            person.start()
        asyncio.run(story(*people))
        for person in people:
            assert "Traceback" not in (person.directory / "daemon.log").read_text()
