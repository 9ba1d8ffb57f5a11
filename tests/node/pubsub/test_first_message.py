"""What is published after `subscribe` and `connect` have returned arrives, and neither call hangs for that."""

import pytest
import trio

from dep2p import Lagged, Limits
from dep2p.node.tracing.event_log import PROGRAM
from tests.node.pubsub.members import OPENINGS, ROUND_TRIP_S, LooseMembers, bodies_of

each_opening = pytest.mark.parametrize("opening", OPENINGS)
each_role = pytest.mark.parametrize("leaf", [None, "publisher", "subscriber"])
MANY_TOPICS = Limits(pubsub_topics_max=2_000)


async def check_arrival(publisher, messages, topic="chat.a"):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(publisher.publish, topic, b"plain")
        published = await publisher.publish_reliably(topic, b"reliable")
    assert sorted(await bodies_of(messages)) == [b"plain", b"reliable"]
    with trio.fail_after(10):
        await published.wait()


async def subscribe_in_a_row(members, subscriber, count, prefix="t"):
    """Return the last subscription, and the virtual time that all took."""
    began_s = trio.current_time()
    for number in range(count):
        last = await members.enter_async_context(subscriber.subscribe(f"{prefix}{number}"))
    return last, trio.current_time() - began_s


@each_opening
@each_role
@pytest.mark.parametrize(
    ("name", "options"), [("chat.a", {}), ("chat.*", {}), ("chat.a", {"group": "g"}), ("chat.a", {"retained": True})]
)
async def test_each_run_of_a_subscriber_gets_its_first_messages(autojump_clock, opening, leaf, name, options):
    async with LooseMembers() as members:
        publisher, subscriber = await members.pair(opening, leaf)
        await members.connect(subscriber, publisher)
        for pause_s in (0, 20, 0):
            async with subscriber.subscribe(name, **options) as messages:
                await check_arrival(publisher, messages)
            await trio.sleep(pause_s)


@each_opening
@each_role
@pytest.mark.parametrize("order", [1, -1], ids=["publisher dials", "subscriber dials"])
async def test_connect_waits_for_the_subscriptions_of_both_sides_also_after_a_disconnect(
    autojump_clock, opening, leaf, order
):
    async with LooseMembers() as members:
        publisher, subscriber = pair = await members.pair(opening, leaf)
        for topic in ("first", "second"):
            async with subscriber.subscribe(topic) as messages:
                await members.connect(*pair[::order])
                await check_arrival(publisher, messages, topic)
            await subscriber.disconnect(members.hosts[publisher].peer_id)


@each_opening
async def test_two_leaves_get_their_first_messages(autojump_clock, opening):
    async with LooseMembers() as members:
        publisher, subscriber = [await members.open(opening, leaf=True) for _ in range(2)]
        await members.connect(subscriber, publisher)
        async with subscriber.subscribe("chat.a") as messages:
            await check_arrival(publisher, messages)


@each_opening
@pytest.mark.parametrize("leaf", [None, "subscriber"])
async def test_joining_a_joined_realm_with_a_wait_waits_for_the_subscriptions(autojump_clock, opening, leaf):
    async with LooseMembers() as members:
        publisher, subscriber = await members.pair(opening, leaf)
        async with subscriber.subscribe("chat.a") as messages:
            await subscriber.join_realm(members.realm, members.hosts[publisher].listen_addrs(), wait_s=30)
            await check_arrival(publisher, messages)


@each_opening
async def test_many_handlers_share_their_round_trips(autojump_clock, opening):
    got = trio.Event()

    async def handle(_message):
        got.set()

    async with LooseMembers() as members:
        publisher, subscriber = await members.pair(opening)
        await members.connect(subscriber, publisher)
        for number in range(60):
            subscriber.on_message(f"t{number}")(handle)
        with trio.fail_after(10 * ROUND_TRIP_S):
            await subscriber.handlers_ready()
            await publisher.publish("t59", b"")
            await got.wait()


async def test_a_table_that_waits_for_its_rate_limit_does_not_hide_a_returning_subscriber(autojump_clock, monkeypatch):
    monkeypatch.setattr("dep2p.node.delivery.readers.own_table._ROWS_PER_S", 2)
    async with LooseMembers() as members:
        publisher, subscriber = await members.pair("client")
        await members.connect(subscriber, publisher)
        async with subscriber.subscribe("chat.a"):
            pass
        await trio.sleep(30)  # its node stays in the topic, and has declared that nobody reads it
        async with subscriber.subscribe("chat.a") as messages:
            await check_arrival(publisher, messages)


async def test_a_reliable_message_that_comes_during_the_wait_is_confirmed(autojump_clock):
    async with LooseMembers() as members:
        publisher, subscriber = await members.pair("client")
        frozen = await members.open()
        await members.connect(subscriber, publisher)
        await members.connect(subscriber, frozen)
        members.network.partition(frozen.peer_id, members.hosts[subscriber].peer_id)

        async def read():
            async with subscriber.subscribe("chat") as messages:
                assert await bodies_of(messages, 20) == [b"early"]

        async with trio.open_nursery() as nursery:
            nursery.start_soon(read)
            await trio.sleep(ROUND_TRIP_S)
            with trio.fail_after(5):
                await (await publisher.publish_reliably("chat", b"early")).wait()


@pytest.mark.parametrize(
    ("opening", "call"),
    [("client", "flush"), ("client", "handlers_ready"), ("node", "handlers_ready"), ("node", "connect")],
)
async def test_a_long_burst_stops_waiting_and_a_later_call_waits_for_the_rest(autojump_clock, opening, call, caplog):
    async with LooseMembers() as members:
        publisher, subscriber = await members.pair(opening, limits=MANY_TOPICS)
        await members.connect(subscriber, publisher)
        last, took_s = await subscribe_in_a_row(members, subscriber, 100)
        assert took_s < 30 * ROUND_TRIP_S
        assert caplog.text.count("subscribes so often") == 1
        await (members.connect(subscriber, publisher) if call == "connect" else getattr(subscriber, call)())
        await check_arrival(publisher, last, "t99")


async def test_flush_takes_no_round_trip_without_unconfirmed_subscriptions(autojump_clock):
    async with LooseMembers() as members:
        publisher, subscriber = await members.pair("client")
        await members.connect(subscriber, publisher)
        await subscribe_in_a_row(members, subscriber, 40)
        await subscriber.flush()
        await trio.sleep(30)
        await subscribe_in_a_row(members, subscriber, 1, "later")
        with trio.fail_after(ROUND_TRIP_S / 10):
            await subscriber.flush()


async def test_the_burst_of_one_program_leaves_the_others_their_wait(autojump_clock):
    async with LooseMembers() as members:
        publisher, subscriber = await members.pair()
        await members.connect(subscriber, publisher)
        await subscribe_in_a_row(members, subscriber, 40)
        PROGRAM.set("another program")
        async with subscriber.subscribe("chat.a") as messages:
            await check_arrival(publisher, messages)


@each_opening
async def test_a_loop_that_subscribes_for_each_reply_is_no_burst(autojump_clock, opening):
    async with LooseMembers() as members:
        publisher, subscriber = await members.pair(opening)
        await members.connect(subscriber, publisher)
        for number in range(60):
            async with subscriber.subscribe(f"reply.{number}") as messages:
                await publisher.publish(f"reply.{number}", b"yes")
                assert (await anext(messages)).body == b"yes"


async def test_a_frozen_member_delays_one_subscription_and_is_awaited_again_once_it_answers(autojump_clock, caplog):
    async with LooseMembers() as members:
        publisher, subscriber = await members.pair()
        await members.connect(subscriber, publisher)
        members.network.partition(publisher.peer_id, subscriber.peer_id)
        assert 1 <= (await subscribe_in_a_row(members, subscriber, 5))[1] < 2.5
        assert caplog.text.count(f"{publisher.peer_id} has not confirmed") == 1
        members.network.heal()
        await trio.sleep(5)
        async with subscriber.subscribe("chat.a") as messages:
            await check_arrival(publisher, messages)


async def test_a_node_with_many_neighbours_asks_only_hubs(autojump_clock, monkeypatch):
    monkeypatch.setattr("dep2p.node.pubsub.flushes._NEIGHBOURS_MAX", 0)
    async with LooseMembers() as members:
        hub, leaf = await members.pair(leaf="subscriber")
        await members.connect(leaf, hub)
        async with leaf.subscribe("chat.a") as messages:
            await check_arrival(hub, messages)
            assert (await subscribe_in_a_row(members, hub, 3))[1] == 0


async def test_a_cancelled_entry_leaves_nothing_behind(autojump_clock):
    async with LooseMembers() as members:
        publisher, subscriber = await members.pair()
        await members.connect(subscriber, publisher)
        with trio.move_on_after(ROUND_TRIP_S / 2) as scope:
            await members.enter_async_context(subscriber.subscribe("chat.>"))
        assert scope.cancelled_caught
        assert subscriber.topics() == []


async def test_a_busy_topic_ends_the_wait_before_the_buffer_overflows(autojump_clock):
    async with LooseMembers() as members:
        other, subscriber = await members.pair()
        await members.connect(subscriber, other)

        async def flood():
            for _ in range(100):
                await subscriber.publish("busy", b"", on_no_peers="ok")
                await trio.sleep(0.001)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(flood)
            async with subscriber.subscribe("busy", buffer_items=20) as messages:
                assert not isinstance(await anext(messages), Lagged)


async def test_a_publisher_without_a_direct_connection_is_not_awaited_and_learns_a_moment_later(autojump_clock):
    async with LooseMembers() as members:
        publisher, subscriber = await members.pair(leaf="subscriber")
        hub = await members.open()
        members.network.partition(publisher.peer_id, subscriber.peer_id)
        for each in (publisher, subscriber):
            await members.connect(each, hub)
        await trio.sleep(20)
        messages, took_s = await subscribe_in_a_row(members, subscriber, 1)
        assert took_s < 2 * ROUND_TRIP_S
        await trio.sleep(5)
        await publisher.publish("t0", b"later")
        assert await bodies_of(messages) == [b"later"]


async def poll_beside_a_frozen_member(opening):
    """Subscribe eight times, each with a short timeout, and return which of them got a healthy publisher's message."""
    async with LooseMembers() as members:
        publisher, subscriber = await members.pair(opening)
        frozen = await members.open()
        await members.connect(subscriber, publisher)
        await members.connect(subscriber, frozen)
        members.network.partition(frozen.peer_id, members.hosts[subscriber].peer_id)

        async def publish():
            while True:
                await publisher.publish("chat", b"", on_no_peers="ok")
                await trio.sleep(ROUND_TRIP_S)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(publish)
            successes = []
            for _ in range(8):
                with trio.move_on_after(1) as poll:
                    async with subscriber.subscribe("chat") as messages:
                        await anext(messages)
                successes.append(not poll.cancelled_caught)
            nursery.cancel_scope.cancel()
    return successes


@each_opening
async def test_cancelled_waits_count_towards_a_members_timeout(autojump_clock, opening, caplog):
    assert all((await poll_beside_a_frozen_member(opening))[2:])
    assert "has not confirmed" in caplog.text


@each_opening
async def test_a_member_with_a_long_timeout_does_not_starve_a_poller(autojump_clock, opening, monkeypatch, caplog):
    monkeypatch.setattr("dep2p.node.pubsub.flushes._ANSWER_S", 60)
    assert all((await poll_beside_a_frozen_member(opening))[4:])
    assert "no longer wait" in caplog.text


async def test_handlers_ready_waits_for_a_subscription_whose_full_buffer_ended_its_wait(autojump_clock):
    async with LooseMembers() as members:
        publisher, subscriber = await members.pair()
        await members.connect(subscriber, publisher)
        bodies = []

        async def read(task_status):
            async with subscriber.subscribe("chat", buffer_items=2) as messages:
                task_status.started()
                bodies.extend(await bodies_of(messages))

        async def fill():
            await trio.sleep(ROUND_TRIP_S / 10)
            await subscriber.publish("chat", b"own")

        async with trio.open_nursery() as nursery:
            nursery.start_soon(fill)
            await nursery.start(read)
            await subscriber.handlers_ready()
            await publisher.publish("chat", b"remote")
        assert bodies == [b"own", b"remote"]


@each_opening
async def test_a_handler_that_is_replaced_beside_a_group_repeats_no_message(autojump_clock, opening):
    got = []

    async def handle(message):
        got.append(int(message.body))

    async with LooseMembers() as members:
        publisher, subscriber = await members.pair(opening)
        await members.connect(subscriber, publisher)
        await members.enter_async_context(subscriber.subscribe("chat", group="workers"))
        subscriber.on_message("chat")(handle)
        await subscriber.handlers_ready()
        for number in range(20):
            if number == 10:
                subscriber.on_message("chat", replace=True)(handle)
            await publisher.publish("chat", b"%d" % number)
            await trio.sleep(ROUND_TRIP_S / 7)
        await trio.sleep(1)
        assert got == list(range(20))


async def test_a_member_that_greets_late_is_awaited_by_the_next_subscription(autojump_clock, caplog):
    async with LooseMembers() as members:
        publisher, subscriber = await members.pair()
        await subscriber.membership().connect(publisher.peer_id, publisher.listen_addrs())
        members.network.partition(publisher.peer_id, subscriber.peer_id)
        await subscribe_in_a_row(members, subscriber, 1)
        assert "has not confirmed" in caplog.text
        members.network.heal()
        await trio.sleep(5)
        async with subscriber.subscribe("chat.a") as messages:
            await check_arrival(publisher, messages)


async def test_the_timeout_of_connect_also_ends_its_wait_for_a_burst(autojump_clock):
    async with LooseMembers() as members:
        publisher, subscriber = await members.pair()
        await members.connect(subscriber, publisher)
        await subscribe_in_a_row(members, subscriber, 40)
        members.network.partition(publisher.peer_id, subscriber.peer_id)
        with trio.fail_after(0.5):
            await subscriber.connect(publisher.peer_id, timeout_s=0.2)


@each_opening
@each_role
async def test_a_new_capture_gets_its_first_messages(autojump_clock, opening, leaf):
    async with LooseMembers() as members:
        publisher, subscriber = await members.pair(opening, leaf)
        await members.connect(subscriber, publisher)
        await subscriber.queues.of("team").create("events", {"capture": "chat.>"})
        async with subscriber.subscribe("chat.a", durable="audit") as messages:
            await check_arrival(publisher, messages)


async def test_a_subscription_does_not_rely_on_a_round_trip_that_began_before_it(autojump_clock):
    async with LooseMembers() as members:
        publisher, subscriber = await members.pair()
        await members.connect(subscriber, publisher)

        async def subscribe_earlier():
            async with subscriber.subscribe("earlier"):
                await trio.sleep(5)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(subscribe_earlier)
            await trio.sleep(0.9 * ROUND_TRIP_S)
            async with subscriber.subscribe("chat.a") as messages:
                await check_arrival(publisher, messages)
