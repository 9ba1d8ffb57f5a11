"""The rule for queues that capture topics. `matrix/` applies it to every operation."""

import pytest
import trio

from dep2p import AccessDeniedError, Dep2pError
from dep2p.daemon.api.capture_rights import require_captured_topics
from dep2p.daemon.tokens import IssuedToken
from dep2p.protocols.rights.captured_topics import capture_denial
from dep2p.protocols.rights.right_set import RightKind, RightSet
from tests.node.queues.name_owners_setup import claim_regardless
from tests.node.realm.rights.matrix.ways import HttpWay
from tests.node.realm.rights.matrix.world import CAPTURED, CAPTURING, OF_TOPIC, PLAIN, REALM, open_world

CONSUME, PUBLISH = RightKind.QUEUE_CONSUME, RightKind.QUEUE_PUBLISH


@pytest.mark.parametrize(
    ("rights", "kind", "lacked"),
    [
        ("queue-consume", CONSUME, "subscribe:pay.>"),
        ("queue-consume:jobs.*,subscribe:pay.june", CONSUME, "subscribe:pay.>"),
        ("queue-consume,queue-publish:jobs.copy", CONSUME, "subscribe:pay.>"),
        ("queue-publish,subscribe", PUBLISH, "publish:pay.>"),
        ("queue-consume,subscribe:pay.>", CONSUME, None),
        ("queue-consume:jobs.copy", CONSUME, None),
        ("queue-publish:jobs.copy", PUBLISH, None),
    ],
)
def test_a_capturing_queue_needs_the_right_for_its_topics_or_its_exact_name(rights, kind, lacked):
    denial = capture_denial(RightSet.parse(rights), "ann", [kind], "jobs.copy", "pay.>")
    assert (denial and AccessDeniedError(denial).right) == lacked
    assert capture_denial(RightSet.parse(rights), "ann", [kind], "jobs.plain", "") is None


async def test_the_check_of_a_far_queue_follows_changes_and_waits_for_no_absent_broker(autojump_clock, tmp_path):
    token = IssuedToken("app", RightSet.parse("queue-consume,queue-publish"))
    async with open_world(tmp_path) as world:

        async def check(kind, queue):
            await require_captured_topics(token, world.control, [kind], queue, REALM, world.far.peer_id)

        far = world.broker(is_far=True)
        await far.create("changing")
        for queue in (PLAIN, "changing"):
            await check(CONSUME, queue)
        await far.delete("changing")
        await far.create("changing", {"capture": CAPTURED})
        await trio.sleep(3)
        with pytest.raises(AccessDeniedError, match="subscribe:"):
            await check(CONSUME, "changing")
        await world.far.leave_realm(REALM)
        await trio.sleep(70)
        await check(CONSUME, PLAIN)
        await check(PUBLISH, "never asked about")
        await check(PUBLISH, CAPTURING)
        for queue in (CAPTURING, "changing"):  # neither the answer for a publish nor an outdated one lets a token read
            with pytest.raises(Dep2pError):
                await check(CONSUME, queue)


async def test_a_name_that_means_another_members_capture_needs_the_right_for_its_topics(autojump_clock, tmp_path):
    async with open_world(tmp_path) as world:
        await world.broker().delete(CAPTURING)
        await trio.sleep(30)
        way, target = HttpWay(world), f"/v1/queues/{CAPTURING}/messages?realm={REALM}"
        await way.become(RightSet.parse("queue-consume"))
        assert (await way.exchange("GET", target, b"")).is_denied
        await way.become(RightSet.parse(f"queue-consume,subscribe:{CAPTURED}"))
        assert (await way.exchange("GET", target, b"")).shows(OF_TOPIC)


async def test_a_token_that_follows_a_channel_is_checked_at_the_copy_that_serves_it(autojump_clock, tmp_path):
    async with open_world(tmp_path) as world:
        await world.broker().delete_channel(CAPTURING, "c")
        await trio.sleep(12)
        await world.broker(is_far=True).delete(CAPTURING)
        await trio.sleep(12)
        way, target = HttpWay(world), f"/v1/queues/{CAPTURING}/channels/c/receive?peer={world.far.peer_id}&follow="
        await way.become(RightSet.parse("queue-consume"))
        assert (await way.exchange("POST", f"{target}{CAPTURING}/c", b"{}")).is_denied
        await way.become(RightSet.parse(f"queue-consume,subscribe:{CAPTURED}"))
        assert (await way.exchange("POST", f"{target}{CAPTURING}/c", b"{}")).shows(OF_TOPIC)
        assert b"neither QUEUE nor QUEUE/CHANNEL" in (await way.exchange("POST", f"{target}a/b/c", b"{}")).seen


async def test_a_token_finds_a_channel_of_a_capture_only_with_the_right_to_its_topics(autojump_clock, tmp_path):
    async with open_world(tmp_path) as world:
        way = HttpWay(world)
        for rights, is_denied in [("queue-consume", True), (f"queue-consume,subscribe:{CAPTURED}", False)]:
            await way.become(RightSet.parse(rights))
            assert (await way.exchange("POST", f"/v1/queues/{CAPTURING}/channels/c/find", b"{}")).is_denied == is_denied


async def test_a_token_that_sends_by_name_is_checked_at_each_host_of_the_name(autojump_clock, tmp_path):
    async with open_world(tmp_path) as world:
        captures = {"one": world.far, "other": world.mallory}
        for host in captures.values():
            claim_regardless(host)
            for name, capturing in captures.items():
                await host.queues.of().create(name, {"capture": f"{name}.>"} if host is capturing else {})
        await trio.sleep(12)
        way = HttpWay(world)
        for rights, is_denied in [("queue-publish", True), ("queue-publish,publish:one.>,publish:other.>", False)]:
            await way.become(RightSet.parse(rights))
            for name in captures:
                assert len(await world.hub.queues.hosts(name)) == 2
                assert (await way.exchange("POST", f"/v1/queues/{name}/outbox", b"{}")).is_denied == is_denied
