"""Queues, their producers and their consumers."""

import sqlite3
from contextlib import closing

import pytest
import trio

from dep2p import (
    ChannelLimits,
    ChannelNotFoundError,
    MessageTooLargeError,
    NotInFlightError,
    QueueFullError,
    QueueLimits,
    QueueMessageNotFoundError,
    QueueNotFoundError,
    QueueOptions,
    Timing,
    create_outbox,
)
from tests.kinds.openings.world import covers, is_cancelled, until

BODIES = [b"%d" % number for number in range(5)]


async def waiting(queues, name, channel="workers"):
    return [each.body for each in await queues.peek(name, channel, count=100)]


async def filled(program, name, **options):
    queue = await program.queues.create(name, QueueOptions(**options))
    await program.queues.create_channel(name, "workers")
    return queue, await queue.publish_many(BODIES)


@covers(
    NodeQueues="create queue listing info publish publish_many publish_once peek delete",
    QueueHandle="publish info delete",
)
async def test_a_queue_keeps_its_messages_in_order_until_it_is_deleted(program):
    queues = program.queues
    await queues.create("plain")
    queue = await queues.queue("plain")
    await queues.publish("plain", b"a")
    await queue.publish("b")
    assert len(await queues.publish_many("plain", [b"c", b"d"])) == 2 and await queues.publish_many("plain", []) == []
    first, again = [await queues.publish_once("plain", b"e", "once") for _ in range(2)]
    assert (first.already, again.already, again.id) == (False, True, first.id)
    assert [each.body for each in await queues.peek("plain")] == [b"a", b"b", b"c", b"d", b"e"]
    assert (await queue.info()).name == "plain" and "plain" in [each.name for each in await queues.listing()]
    with pytest.raises(ValueError, match="name"):
        await queues.create("no such name!")
    with pytest.raises(TypeError, match="no_such_option"):
        await queue.publish(b"", no_such_option=1)
    assert await queue.delete() == []
    for call in (queues.info("plain"), queues.publish("plain", b""), queues.delete("plain")):
        with pytest.raises(QueueNotFoundError):
            await call


@covers(NodeQueues="publish")
async def test_a_publish_to_a_full_queue_waits_and_can_be_cancelled(program):
    queue, _ = await filled(program, "full", items_max=len(BODIES))
    assert await is_cancelled(program.queues.publish("full", b"late"))
    with pytest.raises(QueueFullError):
        await queue.publish(b"late", timeout_s=0.01)
    assert await waiting(program.queues, "full") == BODIES


@covers(
    NodeQueues="consume consumers dead_letters replay replay_all delete_dead_letters delete_all_dead_letters",
    QueueHandle="consume publish_many",
    QueueMessage="finish finish_buffered requeue release reject touch",
)
async def test_a_consumer_settles_each_message_once(program):
    queues, (queue, _) = program.queues, await filled(program, "settled")
    async with queue.consume("workers") as messages:
        first = await anext(messages)
        assert (first.body, first.attempts) == (BODIES[0], 1) and await first.touch() > 0
        assert len((await queues.consumers("settled", "workers")).consumers) == 1
        await first.finish_buffered()
        for _ in BODIES[1:]:
            await (await anext(messages)).reject("bad")
        assert await is_cancelled(anext(messages))
        await queue.publish(b"again")
        await (await anext(messages)).requeue()
        again = await anext(messages)
        assert again.attempts == 2
        await again.release()
        await (await anext(messages)).finish(durable=True)
    dead = await queues.dead_letters("settled", "workers")
    assert [each.body for each in dead] == BODIES[1:]
    assert await queues.delete_dead_letters("settled", "workers", [dead[0].id]) == 1
    assert await queues.replay("settled", "workers", [dead[1].id]) == 1
    assert await queues.replay_all("settled", "workers") == 2
    assert await queues.delete_all_dead_letters("settled", "workers") == 0
    with pytest.raises(QueueNotFoundError):
        async with queues.consume("missing", "workers"):
            pass


@covers(QueueMessage="scope", PushedMessage="scope")
async def test_a_message_has_a_cancel_scope_except_in_a_thread(program):
    queue, _ = await filled(program, "scoped")
    scopes = []

    async def note(message):
        scopes.append(hasattr(message, "scope") and (await message.scope()).cancel_called is False)

    async with queue.consume("workers", count=1) as messages:
        await note(await anext(messages))
    async with queue.consumer("workers", note):
        await until(lambda: len(scopes) > 1)
    assert set(scopes) == {not program.is_blocking}


@covers(
    NodeQueues="producer consumer",
    QueueHandle="producer consumer",
    Producer="publish send statistics withdraw",
    PushConsumer="statistics",
    PushedMessage="finish finish_buffered requeue release reject touch",
)
async def test_a_producer_and_a_handler_keep_the_order_of_a_key(program):
    queue, seen = await program.queues.create("pushed"), []

    async def handle(message):
        await message.touch()
        for settle in (message.finish, message.finish_buffered, message.requeue, message.release, message.reject):
            with pytest.raises(RuntimeError, match="the consumer settles"):
                await settle()
        seen.append(message.body)

    async with queue.producer(order="strict") as producer:
        sent = [await producer.send(body, key="k") for body in BODIES]
        assert len({await each.wait() for each in sent}) == len(BODIES)
        assert await producer.statistics()
        await producer.withdraw(sent[0])  # too late, so it changes nothing
    async with queue.consumer("workers", handle, mode="fifo") as consumer:
        await until(lambda: seen == BODIES)
        assert await consumer.statistics()
    async with (
        program.queues.producer("pushed") as producer,
        program.queues.consumer("pushed", "workers", handle, mode="fifo"),
    ):
        await producer.publish(b"last")
        await until(lambda: waiting(program.queues, "pushed"), lambda left: not left)
    assert seen == [*BODIES, b"last"]


@covers(QueueHandle="submit_many map cancel_batch delete_batch")
async def test_a_batch_returns_the_outcome_of_each_job(program):
    queue = await program.queues.create("batches")

    async def double(message):
        return message.body * 2

    async with queue.consumer("workers", double):
        assert await queue.map(BODIES) == [body * 2 for body in BODIES]
        async with queue.submit_many(BODIES, name="left") as batch:
            first = await anext(batch)
            assert first.result() == BODIES[first.index] * 2
    assert [each.name for each in (await queue.info()).batches] == ["left"]
    await queue.delete_batch("left")
    with pytest.raises(QueueMessageNotFoundError):
        await queue.delete_batch("left")
    async with queue.submit_many(BODIES, name="one") as one, queue.submit_many(BODIES) as other:
        await queue.cancel_batch("one")
        await other.cancel()
        assert {job.exception().status for batch in (one, other) async for job in batch} == {"dropped"}


@covers(NodeQueues="simple_consumer", QueueHandle="simple_consumer", SimpleConsumer="receive ack change_invisible")
async def test_a_simple_consumer_hides_what_it_received(program):
    queue, _ = await filled(program, "pulled")
    consumer = await queue.simple_consumer("workers")
    received = await consumer.receive()
    assert [each.body for each in received] == BODIES
    assert await (await program.queues.simple_consumer("pulled", "workers")).receive(wait_s=0) == []
    assert await consumer.change_invisible(received[0], 50) > 0
    await consumer.ack(*received)
    with pytest.raises(NotInFlightError):
        await consumer.ack(received[0])


@covers(
    NodeQueues="create_channel delete_channel pause resume pause_all resume_all empty empty_all stats locks",
    QueueHandle="pause resume pause_all resume_all empty empty_all",
)
async def test_channels_are_paused_emptied_and_deleted(program):
    queues, (queue, _) = program.queues, await filled(program, "channels")
    consumer = await queue.simple_consumer("workers")
    for target, name in ((queues, ["channels"]), (queue, [])):
        for pause, resume, channel in (
            (target.pause, target.resume, ["workers"]),
            (target.pause_all, target.resume_all, []),
        ):
            await pause(*name, *channel)
            assert await consumer.receive(wait_s=0) == []
            await resume(*name, *channel)
            await consumer.ack(*await consumer.receive(1))
        for empty, channel in ((target.empty, ["workers"]), (target.empty_all, [])):
            left = len(await waiting(queues, "channels"))
            assert await empty(*name, *channel) == left > 0
            await queue.publish_many(BODIES)
    assert [each.name for each in await queues.stats("channels")] == ["workers"]
    await queues.create_channel("channels", "keyed", exclusive=True)
    assert (await queues.locks("channels", "keyed")).exclusive
    await queues.delete_channel("channels", "workers")
    with pytest.raises(ChannelNotFoundError):
        await queue.pause("workers")


@covers(NodeQueues="set_message_size")
async def test_the_size_of_a_queues_messages_is_changed(program):
    queues = program.queues
    await queues.create("sized", {"message_bytes_max": 10})
    with pytest.raises(MessageTooLargeError, match="dep2p queue message-size sized"):
        await queues.publish("sized", bytes(11))
    await queues.set_message_size("sized", 11)
    await queues.publish("sized", bytes(11))
    assert (await queues.info("sized")).bytes == 11


@covers(NodeQueues="set_retention seek browse export import_messages backup")
async def test_stored_messages_are_read_again_exported_and_backed_up(program, folder):
    queues, (_, ids) = program.queues, await filled(program, "history")
    await queues.set_retention("history", retention_items=100)
    await queues.empty("history", "workers")
    assert await queues.seek("history", "workers", ids[2]) == 3
    async with queues.browse("history", id=ids[1]) as found:
        assert [each.body async for each in found] == [BODIES[1]]
    await queues.create("copy")
    async with queues.export("history") as exported:
        messages = [each async for each in exported]
    with pytest.raises(ValueError, match="would run again"):
        await queues.import_messages("copy", messages)
    assert await queues.import_messages("copy", messages, finished=False) == 3
    assert await queues.import_messages("copy", messages, finished=True) == len(BODIES)
    await queues.backup(folder / "backup.db")
    assert (folder / "backup.db").exists()


@covers(NodeQueues="deferred reschedule cancel_deferred set_schedule schedules delete_schedule")
async def test_deferred_messages_and_schedules(program):
    queues, (queue, _) = program.queues, await filled(program, "later")
    ids = [await queue.publish(b"", delay_s=600)]
    assert [each.id for each in await queues.deferred("later")] == ids
    assert await queues.reschedule("later", ids, 900) == await queues.cancel_deferred("later", ids) == 1
    await queues.set_schedule("later", "daily", Timing(cron="0 6 * * *"), b"go")
    assert [each.name for each in await queues.schedules("later")] == ["daily"]
    await queues.delete_schedule("later", "daily")
    for call in (queues.cancel_deferred("later", ids), queues.delete_schedule("later", "daily")):
        with pytest.raises(QueueMessageNotFoundError):
            await call


@covers(NodeQueues="set_limits set_channel_limits expand route move replace")
async def test_limits_and_partitions(program):
    queues = program.queues
    await filled(program, "parts", partitions=2)
    await queues.set_limits("parts", QueueLimits())
    with pytest.raises(ChannelNotFoundError):
        await queues.set_channel_limits("parts", "nobody", ChannelLimits())
    assert len((await queues.expand("parts", 4)).added) == 2
    assert len((await queues.route("parts")).partitions) == 4
    for call in (queues.expand("parts", 1), queues.move("parts", 0, "self"), queues.replace("parts", 0, "self")):
        with pytest.raises(ValueError):
            await call


@covers(NodeQueues="of at select hosts find send")
async def test_the_queues_of_a_realm_are_found_on_their_host(program, peer):
    queues = program.queues
    await peer.queues.of().create("theirs")
    assert [each.host for each in await queues.hosts("theirs")] == [peer.peer_id]
    for remote in (queues.find("theirs"), queues.at(peer.peer_id), queues.select(None, peer.peer_id)):
        await (await remote).publish("theirs", b"a")
    await (await queues.send("theirs", b"b")).wait()
    assert [each.body for each in await peer.queues.of().peek("theirs")] == [b"a", b"a", b"a", b"b"]
    assert (await (await queues.of()).info("theirs")).name == "theirs"
    for call in ((await queues.of()).info("nobodys"), queues.find("nobodys")):
        with pytest.raises(QueueNotFoundError):
            await call


@covers(NodeQueues="relay", QueueHandle="publish_in", OutboxRelay="wake flush")
async def test_a_relay_publishes_what_a_transaction_committed(program, folder):
    queue = await program.queues.create("relayed")
    with closing(sqlite3.connect(folder / "app.db", check_same_thread=False)) as database:
        create_outbox(database)
        await queue.publish_in(database, b"kept")
        database.commit()
        await queue.publish_in(database, b"rolled back")
        database.rollback()
    async with (await program.queues.at("misspelt")).relay(folder / "app.db") as relay:
        with trio.move_on_after(0.3):  # it waits for the peer, and sets no message apart
            await relay.flush()
    async with program.queues.relay(folder / "app.db") as relay:
        await relay.wake()
        await relay.flush()
    assert [each.body for each in await program.queues.peek("relayed")] == [b"kept"]
