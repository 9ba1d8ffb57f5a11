"""What docs/reference/guarantees.md says of each loss: what arrives, who is told, and what prevents it."""

import random
from contextlib import AsyncExitStack, nullcontext

import pytest
import trio

from dep2p import (
    AccessDeniedError,
    DeliveryFailedError,
    HandlerError,
    Limits,
    MemberTerms,
    NoPeersSubscribedError,
    RightSet,
)
from dep2p.client import FeedEndedError
from tests.kinds.guarantees.world import DAY_S, GAP, HOUR_S, in_a_firm, read, warnings_of

SPANS = {"seconds": 20, "hours": 3 * HOUR_S, "days": 6 * DAY_S}
each_span = pytest.mark.parametrize("span_s", SPANS.values(), ids=SPANS)
SMALL, LARGE = Limits(message_bytes_max=65_536), random.Random(1).randbytes(300_000)


async def capture(client, **options):
    await client.queues.of("firm").create("archive", {"capture": "orders", **options})
    await trio.sleep(5)


async def publish(client, body, **options):
    await (await client.publish_reliably("orders", body, **options)).wait()


async def ignore(_message):
    pass


# Tell whoever listens now


@in_a_firm
async def test_a_plain_publish_misses_a_stopped_program_without_notice(firm):
    async with firm.running("sender") as sender, firm.running("reader") as reader:
        async with reader.subscribe("orders") as orders:
            await sender.publish("orders", b"first")
            assert await read(orders, 5) == [b"first"]
        await trio.sleep(70)
        with pytest.raises(NoPeersSubscribedError):
            await sender.publish("orders", b"refused")
        async with firm.running("other") as other, other.subscribe("orders"):
            await sender.publish("orders", b"lost")
            await trio.sleep(10)
            async with reader.subscribe("orders") as orders:
                assert await read(orders) == []


@each_span
@in_a_firm
async def test_a_plain_publish_during_an_outage_becomes_a_gap(firm, span_s):
    async with firm.running("sender") as sender, firm.running("reader") as reader, firm.running("other") as other:
        async with reader.subscribe("orders") as orders, other.subscribe("orders"):
            await sender.publish("orders", b"first")
            async with firm.cut_off("reader"):
                await sender.publish("orders", b"lost")
                await firm.pass_time(span_s)
            assert await read(orders, 120) == [b"first", GAP]


@in_a_firm
async def test_a_plain_publish_of_a_node_that_restarts_during_the_outage_leaves_no_gap(firm):
    async with firm.running("reader") as reader, firm.running("other") as other:
        async with reader.subscribe("orders") as orders, other.subscribe("orders"):
            async with AsyncExitStack() as first_run:
                sender = await first_run.enter_async_context(firm.running("sender"))
                await sender.publish("orders", b"first")
                async with firm.cut_off("reader"):
                    await sender.publish("orders", b"lost")
                    await firm.pass_time(600)
                    assert "cut_off" in await warnings_of(reader)
                    await first_run.aclose()
            async with firm.running("sender") as sender:
                await trio.sleep(30)
                await sender.publish("orders", b"next")
                assert await read(orders, 20) == [b"first", b"next"]


@in_a_firm
async def test_a_plain_publish_that_is_too_large_is_reported_at_its_reader(firm, caplog):
    async with firm.running("sender") as sender, firm.running("reader", limits=SMALL) as reader:
        async with reader.subscribe("orders") as orders:
            before = await warnings_of(reader)
            await sender.publish("orders", LARGE)
            assert LARGE not in await read(orders, 10)
            assert await warnings_of(reader) - before and "message_bytes_max" in caplog.text


# Never lose it


@each_span
@in_a_firm
async def test_a_message_waits_for_an_absent_capture_for_its_time_to_live(firm, span_s):
    async with firm.running("sender") as sender:
        async with firm.running("hub") as hub:
            await capture(hub)
            await publish(sender, b"first")
            async with hub.subscribe("orders", durable="billing") as orders:
                assert await read(orders, 10) == [b"first"]
        await firm.pass_time(span_s)  # it still counts as a reader
        brief = await sender.publish_reliably("orders", b"brief", ttl_s=300)
        lasting = await sender.publish_reliably("orders", b"lasting")
        await firm.pass_time(span_s)
        async with firm.running("hub") as hub, hub.subscribe("orders", durable="billing") as orders:
            await lasting.receipts[0].until_ended()
            await lasting.wait()
            if span_s < 300:
                await brief.wait()
                assert [each for each in await read(orders) if each != GAP] == [b"brief", b"lasting"]
            else:
                with pytest.raises(DeliveryFailedError):
                    await brief.wait()
                *gaps, last = await read(orders)
                assert (set(gaps), last) == ({GAP}, b"lasting")
                assert "failed" in await warnings_of(sender)


@pytest.mark.parametrize(
    ("span_s", "options", "first"),
    [
        *((each, {}, b"old") for each in SPANS.values()),
        (31 * DAY_S, {}, GAP),
        (8 * DAY_S, {}, b"old"),
        (8 * DAY_S, {"retention_s": 9 * DAY_S}, b"old"),
    ],
    ids=[*SPANS, "too long", "over a week", "longer retention"],
)
@in_a_firm
async def test_a_durable_name_gets_all_that_the_capture_still_keeps(firm, span_s, options, first):
    async with firm.running("hub") as hub:
        await capture(hub, **options)
        async with firm.running("reader") as reader, reader.subscribe("orders", durable="billing") as orders:
            await publish(hub, b"read")
            assert await read(orders, 10) == [b"read"]
        await publish(hub, b"old")
        await firm.pass_time(min(span_s, 12 * HOUR_S))  # short leaps, since the capture dates messages in periods
        await firm.pass_time(span_s)
        await publish(hub, b"new")
        async with firm.running("reader") as reader, reader.subscribe("orders", durable="billing") as orders:
            assert await read(orders) == [first, b"new"]
            assert ("drops" in await warnings_of(reader)) == (first == GAP)


@pytest.mark.parametrize("retry_delay_s", [None, 5])
@in_a_firm
async def test_a_durable_handler_that_raises_gets_its_message_again(firm, caplog, retry_delay_s):
    async with firm.running("hub") as hub:
        await capture(hub)
        calls = []

        @hub.on_message("orders", durable="billing", retry_delay_s=retry_delay_s)
        async def fail_once(message):
            calls.append(message.body)
            if len(calls) == 1:
                raise OSError("no database")

        await publish(hub, b"order")
        await trio.sleep(30)
        assert calls == [b"order"] * 2 and "no database" in caplog.text
        assert not await warnings_of(hub)


@pytest.mark.parametrize(("kind", "bodies"), [(dict, [{"id": 1}]), (bytes, [b"not json", b'{"id": 1}'])])
@in_a_firm
async def test_a_durable_handler_sets_a_body_aside_that_does_not_fit_its_type(firm, caplog, kind, bodies):
    async with firm.running("hub") as hub:
        await capture(hub)
        calls = []

        @hub.on_message("orders", durable="billing", retry_delay_s=1)
        async def bill(order: kind):
            calls.append(order)

        for body in (b"not json", b'{"id": 1}'):
            await publish(hub, body)
        await trio.sleep(30)
        assert calls == bodies
        (name,) = await hub.queues.of().durables("archive")
        assert name.set_aside == ("orders" in caplog.text) == (kind is dict)
        assert not await warnings_of(hub)


@in_a_firm
async def test_a_message_that_is_too_large_for_the_capture_fails_its_receipt(firm):
    async with firm.running("sender") as sender, firm.running("hub", limits=SMALL) as hub:
        await capture(hub)
        with pytest.raises(DeliveryFailedError, match="message_bytes_max"):
            await publish(sender, LARGE)
        await publish(sender, b"next")


@in_a_firm
async def test_a_durable_reader_waits_at_a_message_that_is_too_large_until_its_limit_is_raised(firm):
    async with firm.running("hub") as hub:
        await capture(hub)
        await publish(hub, LARGE)
        await publish(hub, b"next")
        async with firm.running("reader", limits=SMALL) as reader, reader.subscribe("orders", durable="a") as orders:
            assert await read(orders) == []
            assert "message_bytes_max" in str((await reader.admin.monitor()).attention)
        async with firm.running("reader") as reader, reader.subscribe("orders", durable="a") as orders:
            assert await read(orders) == [LARGE, b"next"]


@in_a_firm
async def test_a_full_history_drops_its_oldest_messages(firm):
    async with firm.running("hub") as hub:
        await capture(hub, retention_items=2)
        await publish(hub, b"read")
        async with hub.subscribe("orders", durable="billing") as orders:
            assert await read(orders, 10) == [b"read"]
        for body in (b"1", b"2", b"3", b"4"):
            await publish(hub, body)
        await trio.sleep(70)
        async with hub.subscribe("orders", durable="billing") as orders:
            assert await read(orders, 10) == [GAP, b"3", b"4"]
            assert "drops" in await warnings_of(hub)


@pytest.mark.parametrize("is_limited", [False, True])
@in_a_firm
async def test_a_silent_capture_uses_up_only_retries_that_are_set(firm, is_limited):
    limits = Limits(delivery_retries=3) if is_limited else Limits()
    async with firm.running("sender", limits=limits) as sender, firm.running("hub") as hub:
        await capture(hub)
        await publish(sender, b"first")
        firm.network.partition(*(each.peer_id for each in firm.hosts.values()))  # the connection stays open
        usual = await sender.publish_reliably("orders", b"usual")
        lasting = await sender.publish_reliably("orders", b"lasting", ttl_s=HOUR_S)
        await trio.sleep(240)
        assert ("failed" in await warnings_of(sender)) == is_limited
        firm.network.heal()
        await lasting.wait()
        with pytest.raises(DeliveryFailedError, match="attempts are used up") if is_limited else nullcontext():
            await usual.wait()


@in_a_firm
async def test_a_lost_right_fails_the_receipt(firm):
    async with firm.running("sender") as sender, firm.running("hub") as hub:
        await sender.governance().rotate()
        await capture(hub)
        async with firm.cut_off("hub"):
            receipt = await sender.publish_reliably("orders", b"order")
            await sender.governance().admit(await hub.peer_id(), MemberTerms(rights=RightSet.parse("subscribe:news")))
        with pytest.raises(DeliveryFailedError):
            await receipt.wait()
        assert "failed" in await warnings_of(sender)


@in_a_firm
async def test_a_reader_that_loses_its_right_is_refused_until_it_has_the_right_again(firm):
    async with firm.running("hub") as hub, firm.running("reader") as reader:

        async def allow(rights):
            await hub.governance().admit(await reader.peer_id(), MemberTerms(rights=RightSet.parse(rights)))
            await trio.sleep(10)

        await hub.governance().rotate()
        await capture(hub)
        async with reader.subscribe("orders", durable="billing") as orders:
            await publish(hub, b"first")
            assert await read(orders, 10) == [b"first"]
            await allow("subscribe:news")
            await publish(hub, b"second")
            with pytest.raises(FeedEndedError, match="lacks the right subscribe:orders"):
                await read(orders)
        with pytest.raises(AccessDeniedError):
            async with reader.subscribe("orders", durable="billing") as orders:
                await read(orders)
        await allow("subscribe:orders")
        async with reader.subscribe("orders", durable="billing") as orders:
            assert await read(orders) == [b"second"]


@in_a_firm
async def test_a_repeated_publish_is_a_second_message(firm):
    async with firm.running("hub") as hub:
        await capture(hub)
        for _ in range(2):
            await publish(hub, b"order")
        async with hub.subscribe("orders", durable="billing") as orders:
            assert await read(orders, 10) == [b"order"] * 2


# A subscriber without a durable name


@each_span
@in_a_firm
async def test_a_subscriber_that_was_cut_off_gets_all_that_has_not_expired(firm, span_s):
    async with firm.running("sender") as sender, firm.running("reader") as reader, reader.subscribe("orders") as orders:
        async with firm.cut_off("reader"):
            brief = await sender.publish_reliably("orders", b"brief", ttl_s=span_s / 2)
            lasting = await sender.publish_reliably("orders", b"lasting", ttl_s=7 * DAY_S)
            await firm.pass_time(span_s)
        assert sorted(await read(orders, 120), key=str) == [b"lasting", GAP]
        await lasting.wait()
        with pytest.raises(DeliveryFailedError):
            await brief.wait()
        assert ("failed" in await warnings_of(sender)) == (span_s / 2 > 300)  # a short command may expire


@pytest.mark.parametrize(
    ("span_s", "ttl_s", "item"),
    [
        (20, None, b"order"),
        (55 * 60, None, b"order"),
        (65 * 60, None, b"order"),
        (29 * DAY_S, None, b"order"),
        (40 * DAY_S, None, GAP),
        (65 * 60, 2 * HOUR_S, b"order"),
        (6 * DAY_S, DAY_S, GAP),
        (6 * DAY_S, 7 * DAY_S, b"order"),
        (29 * DAY_S, 30 * DAY_S, b"order"),
        (40 * DAY_S, 30 * DAY_S, GAP),
    ],
)
@in_a_firm
async def test_an_offline_subscriber_is_a_reader_for_the_time_to_live(firm, span_s, ttl_s, item):
    async with firm.running("sender") as sender, firm.running("desk") as desk:
        desk.on_message("orders")(ignore)
        async with firm.running("laptop") as laptop, laptop.subscribe("orders"):
            await trio.sleep(20)
        await firm.pass_time(span_s)
        receipt = await sender.publish_reliably("orders", b"order", ttl_s=ttl_s)
        await trio.sleep(10)
        async with firm.running("laptop") as laptop, laptop.subscribe("orders") as orders:
            assert await read(orders) == [item]
        await receipt.wait()


@in_a_firm
async def test_an_offline_subscriber_gets_its_message_once_the_sender_is_up_too(firm):
    async with firm.running("desk") as desk:
        desk.on_message("orders")(ignore)
        async with firm.running("sender") as sender:
            async with firm.running("laptop") as laptop, laptop.subscribe("orders"):
                await trio.sleep(20)
            await firm.pass_time(65 * 60)
            await publish(sender, b"order")
        async with firm.running("laptop") as laptop, laptop.subscribe("orders") as orders:
            assert await read(orders) == []
            async with firm.running("sender"):
                assert await read(orders) == [b"order"]


@in_a_firm
async def test_a_reliable_publish_misses_a_stopped_program_with_a_good_receipt(firm):
    async with firm.running("sender") as sender, firm.running("reader") as reader:
        sender.on_message("orders")(ignore)
        async with reader.subscribe("orders"):
            await trio.sleep(5)
        await trio.sleep(20)
        await publish(sender, b"lost")
        async with reader.subscribe("orders") as orders:
            assert await read(orders) == []


@pytest.mark.parametrize(("pause_s", "backlog"), [(290, [b"order"]), (310, ["gap"])])
@in_a_firm
async def test_a_service_gets_its_backlog_within_five_minutes_and_a_gap_later(firm, pause_s, backlog):
    async with firm.running("sender") as sender, firm.running("reader") as reader:
        reader.on_message("*")(ignore)
        async with reader.subscribe("orders", keep_seat=True):
            await publish(sender, b"order")
        await trio.sleep(pause_s)
        async with reader.subscribe("orders", keep_seat=True) as orders:
            assert await read(orders, 10) == backlog


@in_a_firm
async def test_a_handler_that_raises_fails_the_receipt_unless_another_has_handled_the_message(firm, caplog):
    async with firm.running("sender") as sender, firm.running("reader") as reader:
        calls = []

        @reader.on_message("orders")
        async def fail(message):
            calls.append(message.body)
            await trio.sleep(1)
            raise OSError("no database")

        await reader.handlers_ready()
        with pytest.raises(DeliveryFailedError):
            await publish(sender, b"first")
        reader.on_message("*")(ignore)
        await reader.handlers_ready()
        await publish(sender, b"second")
        await trio.sleep(60)
        assert calls == [b"first", b"second"] and "no database" in caplog.text


# Reliable sends and queues


@each_span
@in_a_firm
async def test_a_reliable_send_and_a_queued_job_wait_for_their_absent_receiver(firm, span_s):
    async with firm.running("sender") as sender:
        async with firm.running("worker") as worker:
            peer, got = await worker.peer_id(), []
        await sender.queues.of("firm").create("jobs")
        await sender.queues.of("firm").publish("jobs", b"job")
        receipt = await sender.send(peer, "note", b"note", reliable=True, ttl_s=7 * DAY_S)
        await firm.pass_time(span_s)
        async with firm.running("worker") as worker:

            async def handle(message):
                got.append(message.body)

            worker.on_notify("note")(handle)
            await receipt.wait()
            async with (await worker.queues.find("jobs")).consumer("jobs", "workers", handle):
                await trio.sleep(10)
        assert got == [b"note", b"job"]


@in_a_firm
async def test_a_durable_handler_gives_a_message_up_by_a_handler_error(firm, caplog):
    async with firm.running("hub") as hub:
        await capture(hub)
        calls = []

        @hub.on_message("orders", durable="billing")
        async def refuse(message):
            calls.append(message.body)
            raise HandlerError("no such customer")

        await publish(hub, b"order")
        await firm.pass_time(2 * HOUR_S)
        assert calls == [b"order"] and "no such customer" in caplog.text
        assert not await warnings_of(hub)
