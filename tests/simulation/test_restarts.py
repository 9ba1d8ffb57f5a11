"""The checker holds the product to the rules on restarts."""

import pytest
import trio

from dep2p import NoPeersSubscribedError, TopicMessage
from tests.simulation.contract import breaches_of
from tests.simulation.plan import Actor, Plan, Step
from tests.simulation.scripted import play
from tests.simulation.virtual import simulate


def kinds_of_breaches(kind, pause_s):
    steps = [Step(each, "send", 0, "s") for each in range(0, 110 + pause_s, 30)] + [Step(70, "deploy", 1, "r", pause_s)]
    readers = Actor("r", kind, 1, "topic"), Actor("other", "program", 0, "topic")
    steps.sort(key=lambda each: each.at_s)
    history = simulate(Plan(0, senders=(Actor("s", "publish", 0, "topic"),), readers=readers, steps=tuple(steps)))
    return [each.kind for each in breaches_of(history)]


@pytest.mark.parametrize("pause_s", [240, 340])
@pytest.mark.parametrize("kind", ["program", "group"])
def test_a_paused_deploy_misses_nothing_or_is_told(kind, pause_s):
    assert kinds_of_breaches(kind, pause_s) == []


def test_the_checker_finds_a_service_that_has_only_a_minute(monkeypatch):
    monkeypatch.setattr("dep2p.protocols.delivery.seats.lifetimes.DEPLOY_S", 60)
    assert kinds_of_breaches("program", 240) == ["missed in a restart: program"]


def test_the_checker_finds_a_late_service_that_is_not_told(monkeypatch):
    monkeypatch.setattr("dep2p.node.delivery.programs.dropped_seats.DroppedSeats._tell_late", lambda *_, **__: None)
    assert kinds_of_breaches("program", 340) == ["restart without a gap: program"]


@pytest.mark.long_except("0-240-False-None", "1-40-False-crew", "1-40-True-None")
@pytest.mark.real
@pytest.mark.parametrize("group", [None, "crew"])
@pytest.mark.parametrize(("old", "pause_s", "is_upgraded"), [(0, 240, False), (1, 40, False), (1, 40, True)])
def test_a_deploy_beside_the_last_release_misses_nothing(group, old, pause_s, is_upgraded):
    """An old subscriber has its minute, in which its node may be upgraded with the seat on its disk."""
    got, published = [], []

    async def keep(order):
        got.append(int(order.body))

    async def ignore(_order):
        pass

    async def serve(stage, seconds):
        async with stage.program(1, "billing") as service:
            service.on_message("orders", group=group)(keep)
            await trio.sleep(seconds)

    async def script(stage):
        async with stage.program(0, "shop") as shop:
            shop.on_message("orders")(ignore)
            await serve(stage, 70)
            for number in range(pause_s // 10):
                await trio.sleep(10)
                await shop.publish_reliably("orders", b"%d" % number)
                published.append(number)
            await trio.sleep(3)
            if is_upgraded:
                await stage.stop(1)
                stage.world.old_machines.clear()
                await stage.start(1)
                await trio.sleep(200)
            await serve(stage, 20)

    play(script, old_machines=(old,))
    assert sorted(got) == published


@pytest.mark.parametrize("lasts_s", [10, 100])
def test_stopping_the_subscribe_command_refuses_publishes_at_once_and_leaves_check_green(lasts_s):
    async def look(stage):
        with trio.move_on_after(lasts_s) as life:
            async with stage.world.client(1, life) as command, command.subscribe("chat") as messages:
                async for _ in messages:
                    pass

    async def script(stage):
        async with stage.program(0, "shop") as shop:
            for pause_s in (400, 4_000):
                stage.start_soon(look, stage)
                await trio.sleep(5)
                await (await shop.publish_reliably("chat", b"hello")).wait()
                await trio.sleep(lasts_s)
                with pytest.raises(NoPeersSubscribedError):
                    await shop.publish_reliably("chat", b"anyone?")
                await stage.world.skip(pause_s, 4)
                await trio.sleep(30)
                assert await stage.findings(0) == await stage.findings(1) == []

    play(script)


async def _ignore(_message):
    pass


async def _read_one(stage):
    """Do as `dep2p subscribe prices --count 1`."""
    async with stage.program(1, "poll") as client, client.subscribe("prices", keep_seat=False) as messages:
        async for message in messages:
            if isinstance(message, TopicMessage):
                return message.body


@pytest.mark.parametrize("is_waiting", [False, True])
def test_a_polling_script_does_not_work_off_the_prices_of_its_daemons_restart(is_waiting):
    ages_s = []

    async def publish(shop):
        while True:
            await shop.publish_reliably("prices", b"%f" % trio.current_time())
            await trio.sleep(3)

    async def script(stage):
        async with stage.program(0, "shop") as shop, trio.open_nursery() as nursery:
            shop.on_message("prices")(_ignore)
            await shop.handlers_ready()
            nursery.start_soon(publish, shop)
            await _read_one(stage)
            if is_waiting:
                nursery.start_soon(_read_one, stage)
            await trio.sleep(1)
            await stage.stop(1)
            await trio.sleep(25)
            await stage.start(1)
            for _ in range(5):
                await trio.sleep(20)
                ages_s.append(-float(await _read_one(stage)) + trio.current_time())
            assert await stage.findings(0) == []
            nursery.cancel_scope.cancel()

    play(script)
    assert max(ages_s[0 if is_waiting else 1 :]) < 1  # a script that ends with its node counts as rebooting


def test_a_late_services_backlog_is_listed_for_replay_although_a_script_once_read_its_topic():
    got = []

    async def keep(message):
        got.append(message.body)

    async def hang(_message):
        await trio.sleep_forever()

    async def script(stage):
        async with stage.program(0, "shop") as shop:
            shop.on_message("prices")(_ignore)
            stage.start_soon(_read_one, stage)
            await trio.sleep(5)
            await shop.publish_reliably("prices", b"seen")
            await trio.sleep(100)
            async with stage.program(1, "billing") as service:
                service.on_message("prices")(hang)
                await trio.sleep(100)
                await shop.publish_reliably("prices", b"backlog")
                await trio.sleep(5)
            await trio.sleep(400)
            await stage.world.skip(4_000, 4)
            await trio.sleep(60)
            async with stage.program(1, "billing") as service:
                service.on_message("prices")(keep)
                await trio.sleep(5)
                assert await shop.outbox.replay() == 1
                await trio.sleep(5)

    play(script)
    assert got == [b"backlog"]
