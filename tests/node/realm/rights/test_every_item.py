"""A check of rights covers each item of a batch and each open use, not only the first."""

from contextlib import AsyncExitStack, suppress
from random import Random
from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest
import trio

from dep2p import AccessDeniedError, Dep2pError, Identity, MemberTerms, NotMemberError, Realm, RightSet
from dep2p.config.loader import load_config
from dep2p.control.link import PublishBatchOp, QueuePublishOp, TopicBodies
from dep2p.daemon.api.app import all_routes
from dep2p.daemon.api.context import open_control
from dep2p.daemon.api.monitor.feeds import following
from dep2p.daemon.tokens import TokenTable
from dep2p.gossipsub.hubs.routing import hubs_yet_to_answer
from dep2p.testing import open_nodes
from tests.node.history.capture.repair_setup import cut_off
from tests.node.messaging.services.member_services_setup import offer
from tests.node.pubsub.fleet import open_fleet
from tests.node.realm.rights.certificates import bodies, certify


def rule_of(route):
    return next(each.rule for each in all_routes() if each.name == route)


@pytest.mark.parametrize("denied", "abc")
async def test_a_token_needs_the_right_to_each_topic_of_a_batch(tmp_path, denied):
    rights = RightSet.parse([f"publish:{each}" for each in "abc" if each != denied])
    token, _secret = await TokenTable(tmp_path / "tokens").create("app", rights)
    batch = PublishBatchOp([TopicBodies("a", [b""]), TopicBodies("a", [b"", b""], topics=["b", "c"])])
    with pytest.raises(AccessDeniedError, match=f"publish:{denied}"):
        await rule_of("POST /v1/topics/{topic}/messages").check_op(token, None, batch)


@pytest.mark.parametrize(("action", "kind"), [("take", "session"), ("pushes", "serve")])
async def test_a_token_that_knows_the_id_of_a_session_still_needs_the_right_to_its_name(tmp_path, action, kind):
    token, _secret = await TokenTable(tmp_path / "tokens").create("app", RightSet.parse(f"{kind}:own"))
    control = Mock()
    control.sessions.opened.return_value = control.node.sessions.find.return_value = SimpleNamespace(name="other")
    with pytest.raises(AccessDeniedError, match=f"{kind}:other"):
        await rule_of(f"POST /v1/sessions/{{id}}/{action}")(token, control, Mock(path_params={"id": "1"}))


async def test_the_calls_of_each_token_of_a_former_member_end(tmp_path):
    members = {member := Identity.generate().peer_id}
    table = TokenTable(tmp_path / "tokens", is_member=members.__contains__)
    tokens = [(await table.create(name, RightSet.parse("publish"), member=member))[0] for name in "ab"]
    with table.in_use(tokens[0]) as first, table.in_use(tokens[1]) as second:
        members.clear()
        table.end_calls_of_former_members()
    assert first.cancel_called and second.cancel_called


async def test_each_subscription_ends_with_its_right(autojump_clock):
    async with open_nodes(1) as (node,), node.subscribe("a") as first, node.subscribe("b") as second:
        certify(node, "publish", at=[node])
        for messages in (first, second):
            with pytest.raises(AccessDeniedError):
                await bodies(messages)


async def test_a_neighbour_loses_and_regains_each_topic_by_its_right(autojump_clock):
    async with open_nodes(2) as (author, reader), AsyncExitStack() as stack:
        subscriptions = [await stack.enter_async_context(reader.subscribe(topic)) for topic in "abc"]
        await trio.sleep(3)
        for rights, expected in [("publish", [0, 0, 0]), ("subscribe:b", [0, 1, 0])]:
            certify(reader, rights, at=[author])
            await trio.sleep(1)
            for topic in "abc":
                await author.publish(topic, b"", on_no_peers="ok")
            assert [len(await bodies(each, 3)) for each in subscriptions] == expected


@pytest.mark.parametrize(
    ("changed", "rights", "informed"),
    [
        ("client", "observe", "server"),
        ("client", "removed", "server"),
        ("server", "removed", "server"),
        ("server", "removed", "client"),
    ],
)
async def test_each_open_session_ends_with_a_right_or_a_membership(autojump_clock, changed, rights, informed):
    async def hold(session):
        async for _ in session:
            pass

    async with open_nodes(2) as (server, client), AsyncExitStack() as stack:
        nodes = {"server": server, "client": client}
        server.sessions.serve("chat", hold)
        sessions = [await stack.enter_async_context(client.sessions.open(server.peer_id, "chat")) for _ in range(2)]
        certify(nodes[changed], rights, at=[nodes[informed]])
        for each in sessions:
            with pytest.raises(Dep2pError, match=r"right|removed|does not have this session"), trio.fail_after(5):
                await anext(aiter(each))


async def test_readers_without_the_right_take_no_share_of_a_groups_messages(autojump_clock):
    async with open_nodes(4) as (author, worker, *denied), AsyncExitStack() as stack:
        for each in denied:
            certify(each, "publish", at=[author, worker])
            await stack.enter_async_context(each.subscribe("jobs", group="workers"))
        messages = await stack.enter_async_context(worker.subscribe("jobs", group="workers"))
        await trio.sleep(5)
        for _ in range(20):
            await author.publish("jobs", b"job")
        assert len(await bodies(messages, 3)) == 20


async def test_each_topic_of_a_published_batch_needs_its_right(autojump_clock):
    async with open_nodes(2) as (reader, author), reader.subscribe("*") as messages:
        certify(author, "publish:a", at=[reader])
        await trio.sleep(3)
        for _ in range(2):  # the first round joins the topics
            for topic in "ab" * 10:
                await author.publish(topic, topic.encode())
            assert await bodies(messages, 3) == [b"a"] * 10


async def test_each_name_of_the_notifies_on_a_link_needs_its_right(autojump_clock):
    handled = []

    async def note(message):
        handled.append(message.name)

    async with open_nodes(2) as (receiver, sender):
        certify(sender, "request:a", at=[receiver])
        for name in "ab":
            receiver.on_notify(name)(note)
        for name in "abab":
            await sender.notify(receiver.peer_id, name, b"")
        await trio.sleep(1)
        assert handled == ["a", "a"]


async def test_a_leaf_sends_its_hub_no_topic_that_the_hub_may_not_read(autojump_clock):
    async with open_fleet(1) as fleet:
        (leaf,) = fleet.leaves
        async with fleet.hubs[0].subscribe("t") as first, fleet.hubs[1].subscribe("t") as second:
            await trio.sleep(5)
            for hub in fleet.hubs:
                certify(hub, "subscribe:other", at=[leaf])
            for _ in range(2):  # before and after the hub has said who subscribes
                await leaf.publish("t", b"secret", on_no_peers="ok")
                assert await bodies(first, 3) + await bodies(second, 1) == []


async def test_a_leaf_sends_no_new_topic_to_a_hub_that_may_not_read_it_and_has_yet_to_answer(autojump_clock):
    async with open_fleet(1) as fleet:
        (leaf,) = fleet.leaves
        await trio.sleep(5)
        for hub in fleet.hubs:
            certify(hub, "subscribe:open", at=[leaf])
        core = leaf.pubsub().logged._router.publisher._core
        assert [bool(hubs_yet_to_answer(core, topic)) for topic in ("open", "secret")] == [True, False]


async def test_a_hub_sends_another_hub_no_topic_that_it_may_not_read(autojump_clock):
    async with open_fleet(1) as fleet:
        (leaf,) = fleet.leaves
        far = fleet.hub_of(leaf)
        (near,) = (each for each in fleet.hubs if each is not far)
        await cut_off(fleet.network, near, [leaf])
        async with leaf.subscribe("t"):
            await trio.sleep(5)
            for rights, is_sent in [("subscribe", True), ("subscribe:other", False)]:
                certify(far, rights, at=[near])
                with patch.object(fleet.network, "post", wraps=fleet.network.post) as post:
                    await near.publish("t", Random(1).randbytes(20_000), on_no_peers="ok")
                    await trio.sleep(1)
                to_far = [call.args[3:] for call in post.call_args_list if call.args[:2] == (near.peer_id, far.peer_id)]
                assert (sum(map(sum, to_far)) > 20_000) == is_sent


async def test_the_dashboard_follows_no_topic_that_its_node_may_not_read(autojump_clock):
    async with open_nodes(1) as (node,):
        certify(node, "publish", at=[node])
        with pytest.raises(AccessDeniedError):
            async with following(node, "t", None, public=False):
                pass


async def test_a_removal_from_one_realm_ends_the_membership_that_tokens_rely_on(autojump_clock):
    async with open_nodes(2) as (admin, member):
        first, second = admin.membership().realm_id, Realm.generate("second")
        await admin.governance().rotate()
        await admin.join_realm(second)
        await admin.governance("second").rotate()
        await admin.governance("second").admit(member.peer_id, MemberTerms())
        assert admin.roster.is_member(member.peer_id)
        await admin.governance(first).remove(member.peer_id)
        assert not admin.roster.is_member(member.peer_id)


async def test_each_member_that_offers_a_service_needs_the_right_to_serve_it(autojump_clock):
    async with open_nodes(3) as (caller, *servers):
        for each in servers:
            offer(each)
        await trio.sleep(10)
        for allowed in servers:
            for each in servers:
                certify(each, "serve" if each is allowed else "serve:other", at=[caller])
            assert await caller.membership().broadcast_targets("resize") == [allowed.peer_id]
            assert [each.peer for each in caller.offered_services()["resize"]] == [allowed.peer_id]


@pytest.mark.parametrize(("held", "lacked"), [("jobs", "jobs.1.abcdefgh"), ("jobs.1.abcdefgh", "jobs")])
async def test_a_queue_that_may_be_a_shard_needs_the_rights_to_both_names(autojump_clock, tmp_path, held, lacked):
    config, name = load_config(flags={"node.data_dir": str(tmp_path)}), "jobs.1.abcdefgh"
    async with open_nodes(1) as (node,), open_control(node, config) as control:
        await node.queues.of("test").create(name, access={"administer": [node.peer_id]})
        token, _secret = await control.tokens.create("app", RightSet.parse(f"queue-publish:{held}"))
        publish = Mock(QueuePublishOp, queue=name, realm="test", peer=None)
        with pytest.raises(AccessDeniedError) as denial:
            await rule_of("POST /v1/queues/{queue}/messages").check_op(token, control, publish)
        assert denial.value.right == f"queue-publish:{lacked}"


async def test_a_handler_gets_no_unread_item_of_a_removed_members_stream(autojump_clock):
    accepted = []

    async def hold(stream):
        accepted.append(stream)
        await trio.sleep_forever()

    async with open_nodes(2) as (server, client):
        server.on_stream("feed")(hold)
        with suppress(NotMemberError):
            async with client.stream(server.peer_id, "feed") as stream:
                for body in (b"read", b"unread"):
                    await stream.send(body)
                await trio.sleep(1)
                assert await anext(accepted[0]) == b"read"
                certify(client, "removed", at=[server])
        with pytest.raises(NotMemberError, match="was removed"):
            await anext(accepted[0])
