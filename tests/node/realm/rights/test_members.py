"""A member's rights hold where its frames enter. Mallory's own node does not obey them."""

import pytest
import trio
from trio.testing import MockClock

from dep2p import (
    AccessDeniedError,
    DeliveryFailedError,
    MessageStream,
    Notification,
    QueueAccessError,
    Request,
    ServiceNotFoundError,
    Session,
    SessionFailedError,
    TopicMessage,
)
from dep2p.control.vitals import VITALS_NAME
from dep2p.daemon.mqtt.links import LINK_NAME
from dep2p.gossipsub.events import RpcReceived
from dep2p.gossipsub.rpc import Rpc
from dep2p.node.delivery.jobs.offers import OFFER_REQUEST
from dep2p.node.history.retained.keepers import RETAINED
from dep2p.node.pubsub.missed_messages import PUBLISHED_BY_NAME, PUBLISHED_NAME
from dep2p.node.pubsub.viewers import VIEWER_NAME
from dep2p.protocols.capture.wire import HISTORY_REQUEST
from dep2p.protocols.messaging.answers import ANSWER_NAME
from dep2p.protocols.netcheck.member_report import NETWORK_NAME
from dep2p.protocols.queues.admin import ServeRange
from dep2p.protocols.queues.hosts import ANNOUNCED_AS
from dep2p.protocols.rights.member_rights import REQUESTS_OF_EVERY_MEMBER
from dep2p.protocols.rights.roles import Role
from dep2p.protocols.services.info import INFO_NAME
from dep2p.protocols.services.waiting import WAITING_NAME
from dep2p.testing import MemoryNetwork, open_nodes
from tests.node.realm.rights.certificates import bodies, certify


async def echo(request: Request) -> bytes:
    return request.body


async def test_a_denied_request_names_the_right_and_shows_no_handler(autojump_clock: MockClock) -> None:
    assert REQUESTS_OF_EVERY_MEMBER == (
        ANSWER_NAME,
        HISTORY_REQUEST,
        OFFER_REQUEST,
        LINK_NAME,
        NETWORK_NAME,
        PUBLISHED_NAME,
        PUBLISHED_BY_NAME,
        ANNOUNCED_AS,
        RETAINED,
        INFO_NAME,
        VIEWER_NAME,
        WAITING_NAME,
    )
    async with open_nodes(2) as (ann, mallory):
        for name in ("shop.list", "wipe"):
            ann.on_request(name)(echo)
        certify(mallory, "request:shop.*", at=[ann])
        assert await mallory.request(ann.peer_id, "shop.list", b"x") == b"x"
        for name in ("wipe", "absent"):
            with pytest.raises(AccessDeniedError) as denied:
                await mallory.request(ann.peer_id, name, b"")
            assert denied.value.right == f"request:{name}"
        assert ann.membership().rights.request_denial(mallory.peer_id, VITALS_NAME)
        certify(mallory, "observe", at=[ann])
        assert not ann.membership().rights.request_denial(mallory.peer_id, VITALS_NAME)


@pytest.mark.parametrize("reliable", [False, True])
@pytest.mark.parametrize("loss", ["request:other", "removed"])
async def test_messages_that_wait_for_their_handler_end_with_the_right(
    autojump_clock: MockClock, loss: str, reliable: bool
) -> None:
    async with open_nodes(2) as (ann, mallory):
        taken: list[bytes] = []

        @ann.on_notify("note")
        async def _(note: Notification) -> None:
            taken.append(note.body)
            if len(taken) == 3:
                certify(mallory, loss, at=[ann])

        send = mallory.delivery().send if reliable else mallory.notify
        receipts = [await send(ann.peer_id, "note", b"%d" % number) for number in range(7)]
        await trio.sleep(5)
        assert taken == [b"0", b"1", b"2"]
        assert ann.counters()["delivery_messages_denied" if reliable else "messaging_notifies_dropped_denied"] == 4
        if receipts[-1] is not None:
            with pytest.raises(DeliveryFailedError, match="request:note"):
                await receipts[-1].wait()


async def test_a_node_that_obeys_says_so_to_its_programs_and_still_serves_them(autojump_clock: MockClock) -> None:
    async with open_nodes(2) as (ann, bob):
        await bob.notify(ann.peer_id, "note", b"")
        await bob.publish("news", b"", on_no_peers="ok")
        certify(bob, "subscribe:news", at=[ann, bob])
        with pytest.raises(AccessDeniedError, match="request:note"):
            await bob.notify(ann.peer_id, "note", b"")
        with pytest.raises(AccessDeniedError, match="publish:news"):
            await bob.publish("news", b"", on_no_peers="ok")
        for name in ("pay", "*"):
            with pytest.raises(AccessDeniedError, match="subscribe:"):
                async with bob.subscribe(name):
                    pass
        bob.on_request("echo")(echo)
        assert await bob.request(bob.peer_id, "echo", b"x") == b"x"


async def test_an_open_stream_and_an_open_session_end_with_their_rights(autojump_clock: MockClock) -> None:
    async with open_nodes(2) as (ann, mallory):

        @ann.on_stream("feed")
        async def _(_stream: MessageStream) -> None:
            await trio.sleep_forever()

        async def serve(session: Session) -> None:
            await session.wait_closed()

        ann.sessions.serve("feed", serve)
        with pytest.raises(AccessDeniedError, match="stream:feed"), trio.fail_after(10):
            async with mallory.stream(ann.peer_id, "feed") as stream:
                certify(mallory, "session", at=[ann])
                await anext(stream)
        with pytest.raises(SessionFailedError, match="session:feed"), trio.fail_after(10):
            async with mallory.sessions.open(ann.peer_id, "feed") as session:
                certify(mallory, "observe", at=[ann])
                await anext(session)
        for opening in (mallory.stream(ann.peer_id, "feed"), mallory.sessions.open(ann.peer_id, "feed")):
            with pytest.raises(AccessDeniedError):
                async with opening:
                    pass


async def test_a_member_without_serve_gets_no_requests_for_any_or_all(autojump_clock: MockClock) -> None:
    async with open_nodes(2) as (ann, mallory):
        mallory.on_request("pay", group="banks")(echo)
        await trio.sleep(5)
        assert await ann.request_any("pay", b"x") == b"x"
        certify(mallory, "serve:other", at=[ann])
        with pytest.raises(ServiceNotFoundError):
            await ann.request_any("pay", b"x")
        assert await ann.broadcast_request("pay", b"x") == {}


@pytest.mark.parametrize("knowing", ["first hop", "second hop"])
@pytest.mark.parametrize("rights", ["subscribe", "removed", "unknown"])
async def test_each_hop_drops_a_publish_without_the_right_and_blames_no_forwarder(
    autojump_clock: MockClock, knowing: str, rights: str
) -> None:
    network = MemoryNetwork()
    async with open_nodes(3, network=network) as (ann, bob, mallory):
        network.partition(bob.peer_id, mallory.peer_id)
        async with ann.subscribe("news"), bob.subscribe("news") as far:
            await trio.sleep(5)
            await mallory.publish("news", b"before")
            assert await bodies(far) == [b"before"]
            certify(mallory, rights, at=[ann if knowing == "first hop" else bob])
            await mallory.publish("news", b"after")
            assert await bodies(far) == []
            assert bob.pubsub().scores()[ann.peer_id] >= 0


async def test_a_publish_that_overtakes_its_authors_certificate_arrives(autojump_clock: MockClock) -> None:
    async with open_nodes(2) as (ann, bob), ann.subscribe("news") as news:
        await trio.sleep(5)
        certify(bob, "unknown", at=[ann])
        for body in (b"1", b"2"):
            await bob.publish("news", body)
        assert await bodies(news, 1) == []
        certify(bob, "publish", at=[ann])
        assert await bodies(news) == [b"1", b"2"]


async def test_a_message_in_validation_ends_with_its_author(autojump_clock: MockClock) -> None:
    async with open_nodes(2) as (ann, mallory):
        topic = await ann.pubsub().join("news")

        async def slow(_message: TopicMessage) -> bool:
            certify(mallory, "removed", at=[ann])
            return True

        topic.add_validator(slow)
        async with topic.subscribe() as news:
            await trio.sleep(5)
            await mallory.publish("news", b"x")
            assert await bodies(news) == []
            assert ann.counters()["pubsub_messages_dropped_author_shut_out"] == 1


@pytest.mark.parametrize("wanted", ["pay.march", "pay.*"])
async def test_a_neighbour_gets_a_topic_only_while_it_has_the_right(autojump_clock: MockClock, wanted: str) -> None:
    async with open_nodes(2) as (ann, mallory), ann.subscribe("pay.march"), mallory.subscribe(wanted) as pay:
        await trio.sleep(5)
        certify(mallory, "subscribe:news", at=[ann])
        published = await ann.publish("pay.march", b"secret")
        ann.pubsub().handle(RpcReceived(mallory.peer_id, Rpc(iwant=(published.id,))))
        assert await bodies(pay) == []
        assert ann.counters()["pubsub_router_drop_iwant_denied"] == 1
        certify(mallory, "subscribe:pay.>", at=[ann])
        await trio.sleep(5)
        await ann.publish("pay.march", b"allowed")
        assert await bodies(pay) == [b"allowed"]


async def test_a_member_that_may_only_publish_keeps_reaching_readers_through_a_handle(
    autojump_clock: MockClock,
) -> None:
    async with open_nodes(2) as (ann, sensor), ann.subscribe("temp") as temp:
        certify(sensor, "publish:temp", at=[ann, sensor])
        topic = await sensor.pubsub().join("temp")
        for _ in range(3):
            await trio.sleep(50)
            await topic.publish(b"21")
        assert await bodies(temp) == [b"21"] * 3


async def test_a_reliable_publish_is_no_way_round_either_right(autojump_clock: MockClock) -> None:
    async with open_nodes(2) as (ann, mallory), ann.subscribe("news") as news:
        await trio.sleep(5)
        certify(mallory, "request", at=[ann])
        published = await (await mallory.pubsub().join("news")).publish(b"x", reliable=True)
        with pytest.raises(DeliveryFailedError, match="publish:news"):
            await published.wait()
        with pytest.raises(AccessDeniedError, match="subscribe:news"):
            await (await ann.pubsub().join("news")).publish(b"x", reliable=True, critical_peers=[mallory.peer_id])
        assert await bodies(news) == []


@pytest.mark.parametrize("distributed", [False, True])
async def test_each_use_of_a_queue_needs_its_right(autojump_clock: MockClock, distributed: bool) -> None:
    async with open_nodes(4) as nodes:
        ann, host, other_host, mallory = nodes
        for each in (host, other_host):
            certify(each, str(Role.QUEUE_HOST.rights), at=nodes)
        places = [host.peer_id, other_host.peer_id] if distributed else []
        await ann.queues.at(host.peer_id).create("jobs", {"partitions": 2}, nodes=places)
        queues, hosts = mallory.queues.at(host.peer_id), [host, other_host]
        certify(mallory, "queue-publish:jobs", at=hosts)
        await queues.publish("jobs", b"x")
        for call in (queues.peek, queues.empty_all, queues.delete, queues.create):
            with pytest.raises(QueueAccessError, match="lacks the right queue-"):
                await call("jobs")
        with pytest.raises(QueueAccessError):
            await queues.listing()
        certify(mallory, "queue-consume:jobs", at=hosts)
        await trio.sleep(1)
        with pytest.raises(AccessDeniedError, match="queue-publish:jobs"):
            await queues.publish("jobs", b"x")
        async with queues.consume("jobs", "workers") as messages:
            await (await anext(messages)).finish(durable=True)
            certify(mallory, "queue-consume:jobs.>", at=hosts)  # the names of the shards match this
            await ann.queues.at(host.peer_id).publish("jobs", b"later")
            with pytest.raises(AccessDeniedError), trio.fail_after(120):
                await anext(messages)


async def test_no_message_goes_to_a_broker_that_may_not_host(autojump_clock: MockClock) -> None:
    async with open_nodes(2) as (ann, mallory):
        await mallory.queues.of().create("jobs")
        certify(mallory, "subscribe", at=[ann])
        with pytest.raises(QueueAccessError, match="queue-host:jobs"):
            await ann.queues.at(mallory.peer_id).publish("jobs", b"x")


async def test_a_removed_member_leaves_the_access_lists_of_queues(autojump_clock: MockClock) -> None:
    async with open_nodes(3) as (ann, bob, mallory):
        await ann.queues.of().create(
            "jobs", access={"publish": [bob.peer_id, mallory.peer_id], "consume": [mallory.peer_id]}
        )
        certify(mallory, "removed", at=[ann])
        access = (await ann.queues.of().info("jobs")).access
        assert (access.publish, access.consume) == ((bob.peer_id,), "owner")


async def test_a_plain_queue_named_like_a_shard_has_its_own_rights(autojump_clock):
    name = "orders.2026.invoices"
    async with open_nodes(2) as (ann, clerk):
        queues = clerk.queues.at(ann.peer_id)
        certify(clerk, "queue-administer:orders", at=[ann])
        with pytest.raises(QueueAccessError, match=f"queue-administer:{name}"):
            await queues.create(name)
        certify(clerk, f"queue-administer:{name},queue-publish:{name}", at=[ann])
        await trio.sleep(1)
        await queues.create(name)
        await queues.publish(name, b"confidential")
        for rights in ("queue-consume:orders,queue-administer:orders", "queue-host"):
            certify(clerk, rights, at=[ann])
            await trio.sleep(1)
            for call in (queues.peek, queues.delete):
                with pytest.raises(QueueAccessError, match=name):
                    await call(name)
        certify(clerk, f"queue-consume:{name}", at=[ann])
        await trio.sleep(1)
        assert [each.body for each in await queues.peek(name)] == [b"confidential"]


async def test_a_host_makes_and_serves_a_shard_that_is_named_after_an_earlier_controller(autojump_clock):
    async with open_nodes(3) as (ann, controller, worker):
        certify(controller, "queue-host:jobs", at=[ann])
        certify(worker, "queue-consume:jobs", at=[ann])
        queues, shard = controller.queues.at(ann.peer_id), "jobs.1.Abcdefgh"
        await queues.create(shard, access={"administer": [controller.peer_id]})
        await queues.ask(ServeRange(queue=shard, low=0, high=1024))
        assert not await worker.queues.at(ann.peer_id).peek(shard)
