"""A message that kills its program fails once a later one succeeds, and an outage gives nothing up."""

import contextlib
import re
import shlex

import pytest
import trio

from dep2p import Lagged
from tests.simulation.failures.programs import Service, publish, send, texts
from tests.simulation.scripted import play


class Orders:
    """The program of a reader of "orders" that takes a second for each, and dies where `is_deadly` says so."""

    def __init__(self, kind="send", *, deadly=(), until_s=0):
        self.got, self.kind, self.deadly = [], kind, deadly
        self._until_s = trio.current_time() + until_s

    async def __call__(self, client, die):
        async def handle(number: int) -> None:
            await trio.sleep(1)
            if number in self.deadly or trio.current_time() < self._until_s:
                await die()
            self.got.append(number)

        if self.kind == "send":
            client.on_notify("orders")(handle)
        else:
            client.on_message("orders", group="workers" if self.kind == "group" else None)(handle)

    async def start(self, stage, numbers, pause_s=10):
        self.service = Service(stage, 1, self, pause_s)
        await trio.sleep(5)
        return await (send(stage, numbers) if self.kind == "send" else publish(stage, numbers, "orders"))


async def listed(stage, *, failed):
    async with stage.program(0, "operator") as client:
        return (await client.outbox.listing(failed=failed)).items


async def follow_advice(stage, finding):
    """Do what the command in a finding says, and return the id that it names."""
    *command, message_id, _option, realm = shlex.split(re.findall("`(.*?)`", finding)[0])
    assert command == ["dep2p", "outbox", "drop"]
    async with stage.program(0, "operator") as client:
        await client.outbox.drop(message_id, realm=realm)
    return message_id


@pytest.mark.parametrize("kind", ["send", "seat", "group"])
def test_a_deadly_message_is_named_and_fails_and_the_later_ones_get_through(kind):
    async def script(stage):
        orders = Orders(kind, deadly={3})
        await orders.start(stage, range(10))
        await trio.sleep(100)
        assert "keeps ending on the same reliable message: 'orders'" in (await texts(stage, 1))[0]
        await trio.sleep(600)
        assert sorted(orders.got) == [0, 1, 2, *range(4, 10)]
        assert ["killed its program" in each.last_error for each in await listed(stage, failed=True)] == [True]

    play(script)


@pytest.mark.long_except("group")
@pytest.mark.parametrize("kind", ["send", "seat", "group"])
def test_the_sender_names_a_deadly_message_that_none_follows_and_its_drop_ends_the_crashes(kind):
    async def script(stage):
        orders = Orders(kind, deadly={1})
        await orders.start(stage, range(2))
        await trio.sleep(700)
        (waiting,) = await listed(stage, failed=False)
        (finding,) = await texts(stage, 0)
        assert await follow_advice(stage, finding) == waiting.id
        await trio.sleep(30)
        deaths = orders.service.deaths
        await trio.sleep(400)
        assert orders.service.deaths == deaths

    play(script)


@pytest.mark.long_except("send")
@pytest.mark.parametrize("kind", ["send", "seat", "group"])
def test_a_program_that_dies_on_everything_for_twenty_minutes_loses_nothing(kind):
    async def script(stage):
        orders = Orders(kind, until_s=1_200)
        await orders.start(stage, range(6))
        await trio.sleep(1_560)
        assert set(orders.got) == set(range(6)) and (kind == "group" or orders.got[-1] == 5)

    play(script)


@pytest.mark.long_except("308", "332")
@pytest.mark.parametrize("outage_s", range(300, 360, 8))
def test_the_newest_of_two_sends_is_last_whenever_a_crash_loop_ends(outage_s):
    async def script(stage):
        orders = Orders(until_s=outage_s)
        await orders.start(stage, range(2))
        await trio.sleep(outage_s + 60)
        assert set(orders.got) == {0, 1} and orders.got[-1] == 1

    play(script)


@pytest.mark.parametrize(
    ("outage_s", "pause_s"), [(185, 20), (900, lambda deaths: 1 if deaths < 5 else 1_000)], ids=["short", "given up"]
)
def test_a_program_that_is_mended_before_a_trial_gets_its_sends_once_and_in_order(outage_s, pause_s):
    async def script(stage):
        orders = Orders(until_s=outage_s)
        await orders.start(stage, range(6), pause_s)
        await trio.sleep(outage_s + 300)
        assert orders.got == list(range(6))

    play(script)


def test_a_loop_that_confirms_batches_goes_on_after_a_crash_loop():
    got = []

    async def script(stage):
        until_s = trio.current_time() + 200

        async def program(client, die):
            batch = []
            async with client.subscribe("orders") as messages:
                async for message in messages:
                    if not isinstance(message, Lagged):
                        batch.append((int(message.body), messages.hold()))
                    if len(batch) == 3:
                        await trio.sleep(1)
                        if trio.current_time() < until_s:
                            await die()
                        got.extend(number for number, _ in batch)
                        for _, confirm in batch:
                            await confirm()
                        batch = []

        Service(stage, 1, program)
        await trio.sleep(5)
        await publish(stage, range(6), "orders")
        await trio.sleep(260)

    play(script)
    assert got == list(range(6))


@pytest.mark.parametrize("programs", [1, 2])
def test_a_program_whose_handler_still_runs_does_not_get_the_message_again(programs):
    calls = []

    async def program(client, _die):
        @client.on_notify("orders")
        async def handle(number: int) -> None:
            calls.append((number, id(client)))
            await trio.sleep(0 if number else 1_000)

    async def script(stage):
        for _ in range(programs):
            Service(stage, 1, program)
        await trio.sleep(5)
        await send(stage, range(4))
        await trio.sleep(1_400)
        assert not await listed(stage, failed=False)

    play(script)
    assert [number for number, client in calls if client == calls[0][1]][:2] == [0, 1]
    assert {number for number, _ in calls} == set(range(4))


class Embedder:
    """The second machine as a program that embeds its node, so that both end together."""

    def __init__(self, stage, kind, deadly):
        self.got, self._stage, self._kind, self._deadly = [], stage, kind, deadly

    async def run(self):
        while True:
            node, has_died = self._stage.world.node(1), trio.Event()

            async def handle(number: int, has_died=has_died) -> None:
                if number == self._deadly:
                    has_died.set()
                    await trio.sleep_forever()
                self.got.append(number)

            (node.on_notify("orders") if self._kind == "send" else node.on_message("orders"))(handle)
            await has_died.wait()
            await self._stage.world.stop_node(1, kill=True)
            await trio.sleep(15)
            await self._stage.start(1)


@pytest.mark.long_except("seat")
@pytest.mark.parametrize("kind", ["send", "seat"])
def test_the_sender_names_the_message_that_kills_a_program_with_its_embedded_node(kind):
    async def script(stage):
        embedder = Embedder(stage, kind, deadly=3)
        stage.start_soon(embedder.run)
        await trio.sleep(70)
        await (send(stage, range(8)) if kind == "send" else publish(stage, range(8), "orders"))
        await trio.sleep(200)
        assert not [each for each in await texts(stage, 0) if "keeps ending" in each]
        await trio.sleep(220)
        (finding,) = [each for each in await texts(stage, 0) if "keeps ending" in each]
        await follow_advice(stage, finding)
        await trio.sleep(100)
        assert set(embedder.got) == {0, 1, 2, 4, 5, 6, 7}

    play(script, machines=3)


@pytest.mark.parametrize("habit", ["power", "stop", "link"])
def test_a_device_that_sleeps_or_loses_its_link_is_not_taken_for_a_crashing_one(habit):
    """Its message waits for a program that it lacks, or for a handler that outlasts the links."""

    async def script(stage):
        if habit == "link":

            @stage.world.node(1).on_notify("orders")
            async def handle(_number: int) -> None:
                await trio.sleep_forever()

        await send(stage, [0])
        for _ in range(14):
            await trio.sleep(20)
            if habit == "link":
                async with stage.program(0, "operator") as client:
                    with contextlib.suppress(LookupError):
                        await client.disconnect(stage.peers[1])
                await trio.sleep(20)
            else:
                await stage.world.stop_node(1, kill=habit == "power")
                await trio.sleep(20)
                await stage.start(1)
        assert len(await listed(stage, failed=False)) == 1
        assert not [each for each in await texts(stage, 0) if "keeps ending" in each]

    play(script)


def test_sends_that_wait_for_a_place_are_not_acknowledged_when_the_last_reader_leaves():
    """A name's handler has 64 places, and each sender takes one."""

    async def script(stage):
        async def hang(client, _die):
            @client.on_notify("orders")
            async def handle(_number: int) -> None:
                await trio.sleep_forever()

        service = Service(stage, 1, hang)
        await trio.sleep(5)
        stage.world.node(1).delivery().context.notify_entries["orders"].concurrency = 1
        for machine in (0, 2):
            async with stage.program(machine, "shop") as shop:
                await shop.send(stage.peers[1], "orders", b"%d" % machine, reliable=True)
        await trio.sleep(5)
        service.end()
        await trio.sleep(5)
        orders = Orders()
        Service(stage, 1, orders)
        await trio.sleep(30)
        assert sorted(orders.got) == [0, 2]

    play(script, machines=3)
