"""Topics, subscriptions, reliable publishes and gathers."""

import time
from contextlib import suppress

import pytest
import trio

from dep2p import (
    CaughtUp,
    DeliveryFailedError,
    InvalidMessage,
    NoPeersSubscribedError,
    NotInRealmError,
    TopicNotFoundError,
)
from tests.kinds.openings.world import covers, each_of, is_cancelled, until

BODIES = [b"%d" % number for number in range(20)]


async def until_subscribed(node, topic):
    async with await node.join(topic) as joined:
        await until(joined.peers)


@covers(Node="publish publish_from")
async def test_publishes_arrive_in_order_and_fail_without_a_subscriber(program, peer, me):
    with pytest.raises(NoPeersSubscribedError):
        await program.publish("unread", b"")
    with pytest.raises(NoPeersSubscribedError):
        await program.publish_from("unread", each_of(b""))
    assert (await program.publish("unread", b"", on_no_peers="ok")).sent_to == ()
    with pytest.raises(ValueError, match="on_no_peers"):
        await program.publish("unread", b"", on_no_peers="maybe")
    with pytest.raises(NotInRealmError):
        await program.publish("unread", b"", public=True)
    async with peer.subscribe("news") as messages:
        await until_subscribed(program, "news")
        assert (await program.publish("news", {"n": 1}, headers={"h": 2})).sent_to == (peer.peer_id,)
        assert (await program.publish_from("news", each_of(*BODIES))).messages == len(BODIES)
        first = await anext(messages)
        assert (first.sender, first.body, first.headers["h"]) == (me, b'{"n":1}', 2)
        assert [(await anext(messages)).body for _ in BODIES] == BODIES


@covers(Node="publish publish_from publish_reliably gather", Topic="publish")
async def test_no_publish_overtakes_the_earlier_ones(program, peer, opening):
    async def gather(body):
        async with program.gather("turns", body):
            pass

    publish_early = program.publish if opening == "node" else program.publish_buffered
    async with peer.subscribe("turns", buffer_items=4_096) as messages, await program.join("turns") as topic:
        await until(topic.peers)
        early = [bytes(100_000)] * 4 + BODIES  # more than one batch
        reliable = (
            lambda body: program.publish_reliably("turns", body),
            lambda body: topic.publish(body, reliable=True),
        )
        for publish in (
            lambda body: program.publish("turns", body),
            lambda body: program.publish_from("turns", each_of(body)),
            *reliable,
            topic.publish,
            gather,
        ):
            for body in early:
                await publish_early("turns", body)
            await publish(b"last")
            got = [await anext(messages) for _ in range(len(early) + 1)]
            if publish in reliable:  # it has a link of its own, so only its number shows that it left the node last
                got.sort(key=lambda each: each.seqno)
            assert [each.body[:9] for each in got] == [body[:9] for body in (*early, b"last")]


@covers(Node="subscribe", Subscription="decoded close")
async def test_a_subscription_loses_nothing_to_a_cancelled_wait(program, peer):
    async with program.subscribe("numbers") as messages:
        await until_subscribed(peer, "numbers")
        numbers = await messages.decoded(int)
        assert await is_cancelled(anext(numbers))
        for body in (*BODIES, b"no number"):
            await peer.publish("numbers", body)
        assert [(await anext(numbers)).body for _ in BODIES] == list(range(len(BODIES)))
        assert type(await anext(numbers)) is InvalidMessage
        await messages.close()
        assert [each async for each in messages] == []
    async with program.subscribe("sensors.*") as messages:
        await program.publish("sensors.one", b"a")
        assert (await anext(messages)).topic == "sensors.one"
    for options in ({"buffer_items": 0}, {"on_full": "wait"}):
        with pytest.raises(ValueError, match=next(iter(options))):
            async with program.subscribe("numbers", **options):
                pass


@covers(Node="join topics topic_peers", Topic="publish subscribe peers mesh scores leave")
async def test_a_handle_does_not_hear_itself_and_refuses_calls_after_it_left(program, peer):
    topic = await program.join("chat")
    async with topic.subscribe() as messages, peer.subscribe("chat") as theirs:
        assert await until(topic.peers) == await until(topic.mesh) == list(await topic.scores()) == [peer.peer_id]
        assert (await program.topic_peers("chat")).peers == (peer.peer_id,)
        assert "chat" in [each.topic for each in await program.topics()]
        await topic.publish(b"own")
        await program.publish("chat", b"other")
        assert (await anext(messages)).body == b"other" and (await anext(theirs)).body == b"own"
    with pytest.raises((TypeError, ValueError), match="reliable"):
        await topic.publish(b"", ttl_s=1)
    await topic.leave()
    await topic.leave()
    assert not topic.is_joined
    for call in (topic.publish(b""), topic.publish(b"", reliable=True), topic.subscribe(), program.topic_peers("none")):
        with pytest.raises(TopicNotFoundError):
            await call
    with pytest.raises(ValueError, match="topic"):
        await program.join("")


@covers(Node="publish_reliably", TopicPublish="wait")
async def test_a_reliable_publish_waits_until_its_subscriber_has_handled_it(program, peer):
    with pytest.raises(NoPeersSubscribedError):
        await program.publish_reliably("nobody", b"")
    async with peer.subscribe("alarms") as messages:
        await until_subscribed(program, "alarms")
        published = await program.publish_reliably("alarms", b"a")
        assert (await anext(messages)).body == b"a"
        assert await is_cancelled(published.wait()) and list(published.missing) == [peer.peer_id]
    await published.wait()
    assert published.acknowledged_by == (peer.peer_id,)
    for wait_for in ("all", "any"):
        async with await program.join("dropped") as topic:
            published = await topic.publish(b"", reliable=True, critical_peers=[peer.peer_id], wait_for=wait_for)
        await program.outbox.drop()
        with pytest.raises(DeliveryFailedError, match=peer.peer_id):
            await published.wait()


@covers(Node="publish_reliably")
async def test_a_busy_publisher_gets_each_receipt_and_notices_a_new_reader(program, peer):
    async with peer.subscribe("busy") as messages:
        await until_subscribed(program, "busy")
        published = [await program.publish_reliably("busy", b"%d" % each) for each in range(20)]
        async with program.subscribe("busy"):
            assert len((await program.publish_reliably("busy", b"20")).receipts) == 2
        assert [int((await anext(messages)).body) for _ in range(21)] == list(range(21))
        for each in published:
            await each.wait()
            assert each.acknowledged_by == (peer.peer_id,)


@covers(Node="gather", Gathering="result")
async def test_a_gather_ends_with_its_quorum(program, peer):
    async with peer.subscribe("census") as questions:
        await until_subscribed(program, "census")
        async with program.gather("census", b"?", quorum=1, timeout_s=50) as answers, trio.open_nursery() as nursery:
            assert await is_cancelled(anext(answers)) and (await answers.result()).missing == (peer.peer_id,)
            nursery.start_soon((await anext(questions)).reply, b"here")
            assert [(each.peer, each.body) async for each in answers] == [(peer.peer_id, b"here")]
            assert (await answers.result()).has_quorum
        with pytest.raises(ValueError, match="quorum"):
            async with program.gather("census", b"", quorum=0):
                pass


@covers(Node="publish retained subscribe")
async def test_retained_values_are_set_read_and_removed(program, peer, me):
    await program.publish("kept.a", {"n": 1}, retain=True, headers={"h": 2})
    await peer.publish("kept.b", b"b", retain=True, expiry_s=3_600)
    a, b = await program.retained("kept.*")
    assert (a.sender, a.body, a.headers["h"], a.is_retained, b.body) == (me, b'{"n":1}', 2, True, b"b")
    async with program.subscribe("kept.b", retained=True) as messages:
        assert (await anext(messages)).is_retained
        assert await anext(messages) == CaughtUp(0)
        await program.publish("kept.b", b"", retain=True)
        removal = await anext(messages)
        assert (removal.body, removal.is_retained) == (b"", False)
    assert await program.retained("kept.b") == []
    for wrong in ({"expiry_s": 5}, {"retain": True, "expiry_s": 0}, {"retain": True, "public": True}):
        with pytest.raises(ValueError, match=r"expiry_s|realm"):
            await program.publish("kept.a", b"x", **wrong)
    with pytest.raises(ValueError, match="pattern"):
        await program.publish("kept.*", b"x", retain=True)


@covers(NodeQueues="durables reset_durable delete_durable set_aside drop_set_aside retry_set_aside")
async def test_durable_names_are_listed_reset_and_deleted(program):
    queues = await program.queues.of()
    await queues.create("logged", {"capture": "logged.>"})
    await (await program.publish_reliably("logged.a", b"1")).wait()
    async with program.subscribe("logged.>", durable="a/b c"):
        await until(lambda: queues.durables("logged"))
    await queues.reset_durable("logged", "a/b c", "end")
    assert [(each.name, each.lag) for each in await queues.durables("logged")] == [("a/b c", 0)]
    assert await queues.set_aside("logged", "a/b c") == []
    assert await queues.drop_set_aside("logged", "a/b c") == 0 == await queues.retry_set_aside("logged", "a/b c")
    await queues.delete_durable("logged", "a/b c")
    assert await queues.durables("logged") == []
    await queues.delete("logged")
    await program.queues.create("unlogged")
    own = program.queues
    of_a_name = own.reset_durable, own.delete_durable, own.set_aside, own.drop_set_aside, own.retry_set_aside
    for call in (own.durables("unlogged"), *(each("unlogged", "a") for each in of_a_name)):
        with pytest.raises(ValueError, match="captures no topics"):
            await call


@covers(Node="watch_topic_peers")
async def test_the_readers_of_a_topic_are_followed(program, peer):
    async with program.watch_topic_peers("room/peers") as changes:
        assert await anext(changes) == set()
        async with peer.subscribe("room/peers"):
            assert await anext(changes) == {peer.peer_id}
        assert await anext(changes) == set()


@covers(Node="subscribe")
async def test_history_has_its_authors_times_and_an_end(program, peer):
    await peer.queues.of().create("said", {"capture": "said"})

    async def knows_the_capture():  # without joining, which would make it a critical peer
        with suppress(TopicNotFoundError):
            return (await program.topic_peers("said")).peers

    await until(knows_the_capture)
    await (await peer.publish_reliably("said", b"old")).wait()
    async with program.subscribe("said", since_s=600, caught_up=True) as messages:
        assert (await anext(messages)).published_at_s == pytest.approx(time.time(), abs=600)
        assert await anext(messages) == CaughtUp(0)
    await peer.queues.of().delete("said")


@covers(Subscription="hold")
async def test_a_held_message_is_acknowledged_when_it_is_confirmed(program, peer):
    async with program.subscribe("held") as messages:
        await until_subscribed(peer, "held")
        receipts = [await peer.publish_reliably("held", body) for body in BODIES[:2]]
        confirms = []
        for _ in receipts:
            await anext(messages)
            confirms.append(await messages.hold())
        assert await is_cancelled(anext(messages))
        for receipt, confirm in zip(receipts, confirms, strict=True):
            assert await is_cancelled(receipt.wait())
            await confirm()
            await receipt.wait()


@covers(Node="on_message")
async def test_a_handler_works_on_several_messages_at_once(program, peer):
    begun = []

    async def handle(message):
        begun.append(message.body)
        await until(lambda: len(begun) >= 4)

    await (await program.on_message("together", concurrency=4))(handle)
    await program.handlers_ready()
    await until_subscribed(peer, "together")
    for receipt in [await peer.publish_reliably("together", body) for body in BODIES]:
        await receipt.wait()
    assert sorted(begun, key=int) == BODIES
