"""A durable handler that fails keeps each key's order, and a bad message stops no others."""

import re
import shlex

import pytest
import trio

from dep2p import Lagged
from dep2p.errors import ProtocolError
from dep2p.gossipsub.headers import APP_ENTRIES_MAX
from dep2p.node.history.capture.reading import set_aside
from dep2p.protocols.capture import aside
from tests.simulation.failures.programs import Service, capture, durable, publish, texts
from tests.simulation.scripted import play

BY_TOPIC = {"concurrency": 16, "order_by": "topic"}


async def fail(_number: int) -> None:
    raise ConnectionError("the secret")


def storing(stored, bad=()):
    async def store(number: int) -> None:
        if number in bad:
            raise KeyError("the secret")
        stored.append(number)

    return store


async def of_name(stage, call, *arguments, **options):
    async with stage.program(0, "operator") as client:
        return await getattr(client.queues.of(), call)("events", *arguments, **options)


def test_a_key_waits_for_its_failed_message_while_the_others_go_on_and_a_drop_frees_it():
    stored = []

    async def script(stage):
        await capture(stage)
        durable(stage, 1, storing(stored, {2}), **BY_TOPIC)
        await publish(stage, range(6), "shop.north")
        await publish(stage, range(100, 400), "shop.south")
        await trio.sleep(400)
        assert sorted(stored) == [0, 1, *range(100, 400)]
        (name,), (failed,) = await of_name(stage, "durables"), await of_name(stage, "set_aside", "d")
        assert (name.lag, name.set_aside, name.held_keys) == (3, 1, 1)
        assert (failed.excerpt, failed.error, failed.holds_key) == ("2", "KeyError", True) and failed.attempts > 10
        for machine, peer in ((0, []), (1, ["--peer", stage.peers[0]])):
            (finding,) = await texts(stage, machine)
            assert "holds 1 key (shop.north): it has 1 failed message (KeyError), and 3 behind" in finding
            drop = shlex.split(re.findall("`(.*?)`", finding)[1])
            assert drop == ["dep2p", "queue", "durable", "drop", "events", "d", "--realm", drop[7], *peer]
            place = (await stage.findings(machine))[0].set_aside
            assert (place.queue, place.durable, place.peer) == ("events", "d", peer[1] if peer else None)
        assert await of_name(stage, "drop_set_aside", "d") == 1
        await trio.sleep(40)
        assert await texts(stage, 0) == [] == await texts(stage, 1)

    play(script)
    assert stored[-3:] == [3, 4, 5] and len(stored) == 305


def test_check_tells_a_bad_message_from_an_outage_also_after_the_program_has_ended():
    bad = {0, 1}

    async def script(stage):
        await capture(stage)
        service = durable(stage, 1, storing([], bad))
        await publish(stage, range(2))
        await trio.sleep(200)
        assert await texts(stage, 0) == []
        await trio.sleep(200)
        assert "is held up, as in an outage: it has 2 failed messages" in (await texts(stage, 1))[0]
        await publish(stage, [2], pause_s=40)
        service.end()
        await stage.stop(0)
        await stage.start(0)
        await trio.sleep(10)
        assert (
            "has set aside 2 failed messages (the oldest: KeyError), and the rest flows" in (await texts(stage, 0))[0]
        )

    play(script)


def test_over_a_thousand_bad_bodies_are_listed_in_pages_and_dropped_and_a_restart_repeats_no_good_one():
    stored = []

    async def script(stage):
        await capture(stage)
        service = durable(stage, 0, storing(stored))
        await publish(stage, [*[f'"{each}"' for each in range(1_100)], *range(50)])
        await trio.sleep(20)
        service.kill()
        await trio.sleep(30)
        failed = await of_name(stage, "set_aside", "d")
        assert [each.excerpt for each in failed] == [f'"{each}"' for each in range(1_100)]
        assert await of_name(stage, "set_aside", "d", count=3) == failed[:3]
        assert await of_name(stage, "drop_set_aside", "d", [failed[0].id, failed[-1].id]) == 2
        await publish(stage, [50], pause_s=5)
        assert await of_name(stage, "drop_set_aside", "d") == 1_098
        await publish(stage, [51], pause_s=5)
        service.kill()
        await trio.sleep(30)
        assert await of_name(stage, "set_aside", "d") == []

    play(script, machines=1)
    assert stored == list(range(52))


def test_a_bad_message_costs_a_bounded_number_of_calls():
    calls = []

    async def store(number: int) -> None:
        calls.append(number)
        if number % 2:
            raise KeyError(number)

    async def script(stage):
        await capture(stage)
        durable(stage, 0, store)
        await publish(stage, range(201), pause_s=5)

    play(script, machines=1)
    assert len(calls) < 2_000 and [each for each in calls if not each % 2] == list(range(0, 201, 2))


def test_a_retry_is_known_as_one_although_the_headers_are_full():
    calls = []

    async def store(message):
        calls.append(message.body)
        if message.body == b"0":
            raise KeyError

    async def script(stage):
        await capture(stage)
        service = durable(stage, 0, store)
        await trio.sleep(5)
        async with stage.program(0, "shop") as shop:
            await shop.publish_reliably("shop.a", b"0", headers={f"h{each}": 1 for each in range(APP_ENTRIES_MAX)})
        await publish(stage, [1], pause_s=100)
        assert b"1" in calls
        calls.clear()
        service.kill()
        await trio.sleep(30)

    play(script, machines=1)
    assert calls == [b"0"]


def test_a_deploy_without_order_by_gets_past_a_bad_message():
    stored = []

    async def script(stage):
        await capture(stage)
        service = durable(stage, 0, fail, order_by="topic", concurrency=4)
        await publish(stage, range(20), pause_s=10)
        service.end()
        durable(stage, 0, storing(stored, {0}))
        await publish(stage, range(20, 40), pause_s=1)
        await trio.sleep(200)

    play(script, machines=1)
    assert set(stored) == set(range(1, 40)) and stored[-1] == 39


def test_a_failed_message_whose_only_copy_is_dead_does_not_stop_the_later_ones():
    stored = []

    async def script(stage):
        await capture(stage, 0)
        await capture(stage, 1)
        durable(stage, 2, storing(stored, {-1}))
        await trio.sleep(5)
        await stage.stop(1)
        async with stage.program(0, "shop") as shop:
            await shop.publish("shop.a", b"-1")
        await trio.sleep(120)
        await stage.world.stop_node(0, kill=True)
        await stage.start(1)
        await trio.sleep(60)
        await publish(stage, range(20), pause_s=2, machine=1)
        await trio.sleep(300)

    play(script, machines=3)
    assert set(stored) == set(range(20))


def test_a_far_handler_is_prompt_again_after_one_bad_message():
    delays = []

    async def store(sent_s: float) -> None:
        if sent_s < 0:
            raise ConnectionError
        delays.append(trio.current_time() - sent_s)

    async def send(stage, machine):
        async with stage.program(machine, "sensor") as sensor:
            while True:
                await sensor.publish("shop.a", b"%f" % trio.current_time())
                await trio.sleep(0.1)

    async def script(stage):
        await capture(stage)
        durable(stage, 1, store)
        await trio.sleep(5)
        for machine in (0, 2):
            stage.start_soon(send, stage, machine)
        await publish(stage, [-1], pause_s=120)

    play(script, machines=3, latency_s=0.05)
    assert sum(delays[-100:]) / 100 < 0.4


async def in_batches(stored, client, _die):
    batch = []
    async with client.subscribe("shop.>", durable="d") as messages:
        async for message in messages:
            if not isinstance(message, Lagged):
                batch.append((int(message.body), messages.hold()))
            if len(batch) == 10:
                stored.extend(number for number, _ in batch)
                for _, confirm in batch:
                    await confirm()
                batch = []


async def slow_at_first(stored, client, _die):
    @client.on_message("shop.>", durable="d")
    async def store(number: int) -> None:
        await trio.sleep(0 if stored else 8)
        stored.append(number)


@pytest.mark.parametrize("successor", [in_batches, slow_at_first])
def test_a_mended_program_gets_what_was_set_aside_first_and_in_order(successor):
    stored = []

    async def faulty(_numbers: list[int]) -> None:
        pass

    async def script(stage):
        await capture(stage)
        service = durable(stage, 0, faulty)
        await publish(stage, range(30))
        await trio.sleep(10)
        service.end()
        await publish(stage, range(30, 40))
        Service(stage, 0, lambda client, die: successor(stored, client, die))
        await trio.sleep(60)

    play(script, machines=1)
    assert stored == list(range(40))


def test_an_outage_of_one_table_ends_at_the_newest_price_while_another_topic_works():
    stored, down = [], set(range(62))

    async def script(stage):
        await capture(stage)
        durable(stage, 0, storing(stored, down))
        for price in range(62):
            if price == 60:
                down.clear()
            await publish(stage, [price], "shop.price", 2)
            await publish(stage, [-1], "shop.heartbeat", 3 if price < 59 else 0)
        await trio.sleep(600)

    play(script, machines=1)
    prices = [each for each in stored if each >= 0]
    assert set(prices) == set(range(62)) and prices[-1] == 61


def test_dropping_failed_messages_in_an_outage_leaves_the_others():
    stored, calls, is_up = [], [], trio.Event()

    async def script(stage):
        async def store(number: int) -> None:
            if is_up.is_set():
                stored.append(number)
                return
            calls.append(number)
            if number == 0 and 3 in calls and calls.count(0) % 2:  # the operator acts during this call
                if ids := [each.id for each in await of_name(stage, "set_aside", "d") if each.excerpt != "0"]:
                    await of_name(stage, "drop_set_aside", "d", ids[:1])
                await trio.sleep(40)
            raise ConnectionError

        await capture(stage)
        durable(stage, 0, store)
        await publish(stage, range(4))
        await trio.sleep(900)
        is_up.set()
        await publish(stage, [100], pause_s=100)

    play(script, machines=1)
    assert (stored[0], stored[-1]) == (0, 100) and len(set(stored)) < 5


def test_the_newest_price_is_last_although_the_daemon_is_killed_as_an_outage_ends():
    stored, database, has_written = [], {"is_up": False, "returns": False}, trio.Event()

    async def store(number: int) -> None:
        if not database["is_up"]:
            await trio.sleep(5)
            database["is_up"] = database["returns"]
            raise ConnectionError
        await trio.sleep(1)
        stored.append(number)
        has_written.set()

    async def script(stage):
        await capture(stage)
        durable(stage, 1, store)
        await publish(stage, [0], pause_s=150)
        database["returns"] = True
        await publish(stage, [1])
        await has_written.wait()
        await trio.sleep(0.5)
        await stage.world.stop_node(1, kill=True)
        await stage.start(1)
        await trio.sleep(200)

    play(script)
    assert set(stored) == {0, 1} and stored[-1] == 1


@pytest.mark.parametrize("remedy", ["deploy", "cause", "drop"])
def test_messages_that_a_start_leaves_undecoded_are_not_forgotten(monkeypatch, remedy):
    monkeypatch.setattr(aside, "_CHUNK_ROWS", 8)
    monkeypatch.setattr(aside, "_DORMANT_ROWS_MIN", 4)
    monkeypatch.setattr(set_aside, "_FIRST_OVERTAKEN", 1_000 if remedy == "deploy" else 0)
    stored, bad = [], set(range(40))

    async def script(stage):
        await capture(stage)
        service = durable(stage, 0, storing(stored, bad))
        await publish(stage, range(41), pause_s=1)
        await trio.sleep(200)
        service.end()
        await trio.sleep(1)
        if remedy == "drop":
            assert await of_name(stage, "drop_set_aside", "d") == 40
        bad.clear()
        durable(stage, 0, storing(stored, bad))
        await trio.sleep(60)
        assert await of_name(stage, "set_aside", "d") == []

    play(script, machines=1)
    assert stored == [40, *range(0 if remedy == "drop" else 40)]


def test_the_oldest_bad_messages_become_a_reported_loss_when_there_are_too_many(monkeypatch):
    monkeypatch.setattr(set_aside, "_BYTES_MAX", 500)
    stored = []

    async def script(stage):
        await capture(stage)
        durable(stage, 0, storing(stored))
        await publish(stage, [*[f'"{each}"' for each in range(200)], 1])
        await trio.sleep(10)
        kept = [each.excerpt for each in await of_name(stage, "set_aside", "d")]
        assert 50 < len(kept) < 100 and kept[-1] == '"199"'
        assert any("set too many aside" in each for each in await texts(stage, 0))

    play(script, machines=1)
    assert stored == [1]


@pytest.mark.real
@pytest.mark.parametrize("bad", [(), {2}])
def test_an_outage_keeps_the_order_and_a_bad_message_stops_nothing_beside_a_daemon_of_the_last_release(bad):
    stored, is_down = [], False

    async def store(number: int) -> None:
        if is_down or number in bad:
            raise ConnectionError
        stored.append(number)

    async def script(stage):
        nonlocal is_down
        await capture(stage)
        durable(stage, 0, store)
        await publish(stage, range(5), pause_s=20)
        is_down = True
        await publish(stage, range(5, 15), pause_s=20)
        is_down = False
        await publish(stage, [15], pause_s=200)

    play(script, machines=1, old_machines=(0,))
    assert [each for each in stored if each != 15] == [each for each in range(15) if each not in bad]
    assert stored[-1] == 15


@pytest.mark.parametrize("machine", [0, 1])
def test_a_retry_ends_the_long_pauses_of_the_chosen_messages(machine):
    stored, bad = [], {0, 1}

    async def script(stage):
        await capture(stage)
        durable(stage, machine, storing(stored, bad))
        await publish(stage, range(3), pause_s=40)
        await trio.sleep(600)
        first, second = await of_name(stage, "set_aside", "d")
        assert await of_name(stage, "retry_set_aside", "d", [first.id]) == 1
        await trio.sleep(5)
        assert [each.attempts for each in await of_name(stage, "set_aside", "d")] == [
            first.attempts + 1,
            second.attempts,
        ]
        bad.clear()
        assert await of_name(stage, "retry_set_aside", "d") == 2
        await trio.sleep(5)
        assert stored == [2, 0, 1] and await of_name(stage, "set_aside", "d") == []

    play(script)


def test_a_retry_frees_a_key_and_keeps_its_order():
    stored, bad = [], {0}

    async def script(stage):
        await capture(stage)
        durable(stage, 1, storing(stored, bad), **BY_TOPIC)
        await publish(stage, range(3))
        await trio.sleep(100)
        await of_name(stage, "retry_set_aside", "d")  # its next pause of 30 s starts now
        await trio.sleep(5)
        bad.clear()
        await of_name(stage, "retry_set_aside", "d")
        await trio.sleep(5)
        assert stored == [0, 1, 2]

    play(script)


def test_a_retry_says_why_the_reader_cannot_be_asked():
    async def refused(stage, why):
        async with stage.program(1, "operator") as client:
            with pytest.raises(ProtocolError, match=why):
                await client.queues.at(stage.peers[0]).retry_set_aside("events", "d")

    async def script(stage):
        await capture(stage)
        service = durable(stage, 1, storing([], {0}))
        await publish(stage, [0], pause_s=100)
        service.end()
        await trio.sleep(60)
        await refused(stage, "no program is reading 'd': start it")
        await stage.stop(1)
        with pytest.raises(ValueError, match="does not answer: start it"):
            await of_name(stage, "retry_set_aside", "d")

    play(script)
