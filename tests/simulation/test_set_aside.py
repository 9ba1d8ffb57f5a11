"""A durable handler that raises loses nothing: its message is retried, set aside, kept and offered again."""

from contextlib import asynccontextmanager, suppress

import pytest
import trio

from dep2p import Dep2pError, HandlerError, Lagged, QueueMessageNotFoundError
from tests.simulation.scripted import DAY_S, play


class Database:
    def __init__(self, bad=()):
        self.is_up, self.bad, self.calls, self.rows = True, set(bad), [], []

    async def store(self, message):
        self.calls.append(number := int(message.body))
        if not self.is_up or number in self.bad:
            raise ConnectionError("no database")
        self.rows.append(number)


@asynccontextmanager
async def shop_of(stage, **options):
    async with stage.program(0, "shop") as shop:
        await shop.queues.of().create("events", {"capture": "orders", **options})
        yield shop


async def place(shop, numbers, every_s=0):
    for number in numbers:
        await shop.publish_reliably("orders", b"%d" % number)
        await trio.sleep(every_s)


@asynccontextmanager
async def audit(stage, handler, **options):
    async with stage.program(1, "audit") as client:
        client.on_message("orders", durable="audit", **options)(handler)
        await client.handlers_ready()
        yield client


async def set_aside(shop):
    return [int(each.excerpt) for each in await shop.queues.of().set_aside("events", "audit")]


@pytest.mark.parametrize("options", [{}, {"concurrency": 4, "order_by": "topic"}], ids=["alone", "concurrent"])
@pytest.mark.parametrize("outage", [range(5, 7), range(5, 28)], ids=["20 s", "4 min"])
def test_an_outage_of_the_database_loses_nothing_and_keeps_the_order(outage, options):
    database = Database()

    async def script(stage):
        async with shop_of(stage) as shop, audit(stage, database.store, **options):
            for number in range(30):
                database.is_up = number not in outage
                await place(shop, [number], 10)
            await trio.sleep(40)
            assert await set_aside(shop) == [] == await stage.findings(1)

    play(script)
    assert list(dict.fromkeys(database.rows)) == list(range(30)) and database.rows[-1] == 29


def test_a_crash_just_after_an_outage_leaves_no_old_value():
    database = Database()

    async def script(stage):
        async with shop_of(stage) as shop:
            with trio.CancelScope() as life:

                async def store_and_crash(message):
                    if message.body == b"3":
                        await trio.sleep(2)  # the node saves what was confirmed
                        life.cancel()
                        await trio.lowlevel.checkpoint()
                    await database.store(message)

                async with stage.world.client(1, life, "audit.py") as client:
                    client.on_message("orders", durable="audit")(store_and_crash)
                    database.is_up = False
                    await place(shop, [0, 1], 80)
                    database.is_up = True
                    await place(shop, [2, 3])
                    await trio.sleep_forever()
            database.bad = {3}
            async with audit(stage, database.store):
                await trio.sleep(100)

    play(script)
    assert set(database.rows) == {0, 1, 2} and database.rows[-1] == 2


def test_bad_messages_hold_up_no_others_and_a_restart_repeats_none_of_those():
    database = Database(bad=range(3, 100, 10))

    async def script(stage):
        async with shop_of(stage) as shop:
            await place(shop, range(100))
            async with audit(stage, database.store):
                await trio.sleep(120)
            async with audit(stage, database.store):
                await place(shop, [100], 10)
            assert await set_aside(shop) == sorted(database.bad)

    play(script)
    assert database.rows == [each for each in range(101) if each not in database.bad]


def test_a_body_of_the_wrong_type_waits_for_the_upgraded_handler():
    got = []

    async def old(order: int):
        got.append(order)

    async def new(order: int | dict):
        got.append(order)

    async def script(stage):
        async with shop_of(stage) as shop:
            for body in (b"1", b'{"id": 2}', b"3"):
                await shop.publish_reliably("orders", body)
            for handler in (old, new):
                async with audit(stage, handler):
                    await trio.sleep(10)

    play(script)
    assert got == [1, 3, {"id": 2}]


def test_a_script_gets_past_a_message_that_it_cannot_decode():
    got = []

    async def script(stage):
        async with shop_of(stage) as shop:
            for body in (b"x", b"1", b"2", b"3"):
                await shop.publish_reliably("orders", body)
            for _run in range(3):
                async with stage.program(1, "cron") as client, client.subscribe("orders", durable="cron") as orders:
                    async for order in orders.decoded(int):
                        if not isinstance(order, Lagged):
                            got.append(order.body)
                            break
                await trio.sleep(5)

    play(script)
    assert got == [1, 2, 3]


@pytest.mark.parametrize("bound", [{"retention_s": 3_600}, {"retention_items": 3}, {"retention_bytes": 6}], ids=str)
def test_retention_spares_only_what_is_set_aside(bound):
    database = Database(bad=[1])

    async def script(stage):
        async with shop_of(stage, **bound) as shop:
            async with audit(stage, database.store):
                await place(shop, range(2), 70)
                await place(shop, range(2, 20), 1)
            await stage.stop(0)
            await stage.start(0)
            await stage.pass_days(1, 0.25)
            async with shop.subscribe("orders", durable="newcomer") as orders:
                await place(shop, [20], 1)
                first = await anext(orders)
                assert not isinstance(first, Lagged) and int(first.body) > 2
            await shop.queues.of().delete_durable("events", "newcomer")
            assert await set_aside(shop) == [1]
            database.bad.clear()
            async with audit(stage, database.store):
                await trio.sleep(10)
            await stage.pass_days(1, 0.25)
            async with shop.queues.of().export("events") as kept:
                assert b"1" not in [each.body async for each in kept]
            assert await stage.findings(0) == [] == await stage.findings(1)

    play(script)
    assert sorted(database.rows) == list(range(21))


@pytest.mark.parametrize("is_running", [True, False])
def test_an_operator_drops_what_is_set_aside_and_the_handler_goes_on(is_running):
    database = Database(bad=[0, 1])

    async def drop(shop):
        queues = shop.queues.of()
        first, _second = await queues.set_aside("events", "audit")
        with pytest.raises(QueueMessageNotFoundError, match="has not set aside"):
            await queues.drop_set_aside("events", "audit", [first.id, "00"])
        assert await queues.drop_set_aside("events", "audit", [first.id]) == 1
        assert await set_aside(shop) == [1]
        assert await queues.drop_set_aside("events", "audit") == 1

    async def script(stage):
        async with shop_of(stage) as shop:
            async with audit(stage, database.store):
                await place(shop, range(3))
                await trio.sleep(400)
                assert "has set aside 2 failed messages" in (await stage.findings(1))[0].text
                if is_running:
                    await drop(shop)
                    await place(shop, [3], 40)
                    assert await stage.findings(1) == []
            if not is_running:
                await drop(shop)
                await place(shop, [3])
            database.bad.clear()
            async with audit(stage, database.store):
                await trio.sleep(60)
            assert await set_aside(shop) == []

    play(script)
    assert database.rows == [2, 3]


def test_a_replaced_process_does_not_write_after_its_successor():
    database = Database()

    async def run(stage):
        with suppress(Dep2pError):  # its name is taken
            async with audit(stage, database.store):
                await trio.sleep(100)

    async def script(stage):
        async with shop_of(stage) as shop:
            database.is_up = False
            await place(shop, range(3))
            for lead_s in (21, 8):
                stage.start_soon(run, stage)
                await trio.sleep(lead_s)
            database.is_up = True
            await place(shop, [3], 110)

    play(script)
    assert database.rows == [0, 1, 2, 3]


def test_a_retry_delay_keeps_the_order_and_a_handler_error_gives_a_message_up():
    database, refused = Database(), []

    async def store(message):
        if message.body == b"0":
            refused.append(message.body)
            raise HandlerError("not for us")
        await database.store(message)

    async def script(stage):
        async with shop_of(stage) as shop:
            database.is_up = False
            await place(shop, range(5))
            for _run in range(2):
                async with audit(stage, store, retry_delay_s=5):
                    await stage.pass_days(600 / DAY_S)
                    assert await set_aside(shop) == []
                    database.is_up = True
                    await trio.sleep(10)

    play(script)
    assert (database.rows, refused) == ([1, 2, 3, 4], [b"0"])


def test_messages_that_always_fail_neither_fill_a_capture_nor_stop_its_other_readers():
    broken, healthy = Database(bad=range(0, 60, 2)), Database()

    async def script(stage):
        async with shop_of(stage, items_max=10, retention_s=600) as shop, audit(stage, broken.store):
            shop.on_message("orders", durable="billing")(healthy.store)
            await shop.handlers_ready()
            await place(shop, range(2), 70)
            await place(shop, range(2, 60), 3)
            await stage.pass_days(0.1)
            assert await set_aside(shop) == sorted(broken.bad)
            with trio.fail_after(5):
                await (await shop.publish_reliably("orders", b"61")).wait()
            await trio.sleep(5)

    play(script)
    assert healthy.rows == [*range(60), 61] and broken.rows == list(range(1, 62, 2))
