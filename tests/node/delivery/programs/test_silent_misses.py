"""No subscription misses a reliable message in silence, whatever its node has guessed about its program."""

from contextlib import suppress

import pytest
import trio

from dep2p import DeliveryFailedError, Lagged, OutcomeCode
from tests.daemon.mqtt.world import RawClient, connect_packet, packet, string
from tests.node.delivery.daemons import Readers, at_a_site, process, run_at_a_site, send
from tests.simulation.deadlines.door import play_door

ORDERS = [b"1", b"2", b"3"]


async def run(daemon, script, seconds, directory="here", **options):
    """Run a process until its supervisor stops it, and return what it got."""
    async with process(daemon, script, directory) as client, Readers() as readers:
        got = await readers.start(client.subscribe("news", **options))
        await trio.sleep(seconds)
    return got


async def run_until_done(daemon, script, seconds):
    """Run a loop that ends itself, and return what it got."""
    got = []
    async with process(daemon, script) as client, client.subscribe("news") as news:
        with trio.move_on_after(seconds):
            async for each in news:
                got.append(each if isinstance(each, Lagged) else each.body)
    return got


def losses_of(daemon):
    return sum(each.count for each in daemon.control.node.losses.unacknowledged)


def beside_a_logger(story):
    """Make a test of ``story(home, author)``, in which another program at home reads everything."""

    def test(tmp_path):
        async def with_logger(site):
            home, peer = await site.pair()
            async with peer.client() as author, process(home, "logger.py") as logger, Readers() as readers:
                await readers.start(logger.subscribe("news"))
                await trio.sleep(70)
                await story(home, author)

        run_at_a_site(with_logger, tmp_path)

    return test


# Namesakes


@pytest.mark.parametrize("restarts", [False, True])
def test_a_namesake_does_not_cut_a_deploy_short(tmp_path, restarts):
    async def story(site):
        home, peer = await site.pair()

        async def mailer():
            await run(home, "main.py", 80 if restarts else 300, "mailer")
            await run(home, "main.py", 300, "mailer")

        async with peer.client() as author, trio.open_nursery() as nursery:
            nursery.start_soon(mailer)
            await run(home, "main.py", 70, "billing 1")
            await send(author, *ORDERS)
            await trio.sleep(100)
            assert await run(home, "main.py", 5, "billing 2") == ORDERS
            nursery.cancel_scope.cancel()

    run_at_a_site(story, tmp_path)


@pytest.mark.parametrize("third", ["green", "blue"])
def test_a_deploy_that_overlaps_for_minutes_is_no_loss_at_the_next_one(tmp_path, third):
    async def story(site):
        home, peer = await site.pair()
        async with peer.client() as author, trio.open_nursery() as nursery:
            nursery.start_soon(run, home, "main.py", 190, "blue")
            await trio.sleep(70)
            nursery.start_soon(run, home, "main.py", 600, "red")
            await trio.sleep(130)
            await send(author, *ORDERS)
            await trio.sleep(320)
            assert await run(home, "main.py", 5, third) == []
            assert not losses_of(home)
            nursery.cancel_scope.cancel()

    run_at_a_site(story, tmp_path)


def test_a_namesake_that_has_just_moved_does_not_hide_a_long_stop(tmp_path):
    async def story(site):
        home, peer = await site.pair()

        async def mailer():
            await run(home, "main.py", 70, "mailer 1")
            await run(home, "main.py", 600, "mailer 2")

        async with peer.client() as author, trio.open_nursery() as nursery:
            nursery.start_soon(mailer)
            await run(home, "main.py", 190, "billing")
            await send(author, *ORDERS)
            await trio.sleep(320)
            assert await run(home, "main.py", 5, "billing") == [Lagged(3)]
            nursery.cancel_scope.cancel()

    run_at_a_site(story, tmp_path)


@beside_a_logger
async def test_a_short_run_keeps_the_seat_of_its_service(home, author):
    await run(home, "billing.py", 70)
    await run_until_done(home, "billing.py", 5)
    await send(author, *ORDERS)
    await trio.sleep(100)
    assert await run(home, "billing.py", 5) == ORDERS


# Reports


@beside_a_logger
async def test_a_renamed_service_gets_a_gap_when_its_old_name_has_not_returned(home, author):
    await run(home, "billing_v1.py", 70)
    await send(author, *ORDERS)
    assert await run(home, "billing_v2.py", 320) == [Lagged(3)]
    assert losses_of(home) == 3


@beside_a_logger
async def test_a_new_service_gets_no_gap_from_one_that_returns(home, author):
    await run(home, "billing.py", 70)
    await send(author, *ORDERS)
    async with process(home, "mailer.py") as mailer, Readers() as readers:
        got = await readers.start(mailer.subscribe("news"))
        await trio.sleep(100)
        assert await run(home, "billing.py", 400) == ORDERS
    assert got == [] and not losses_of(home)


@beside_a_logger
async def test_a_new_service_gets_no_gap_from_one_that_returns_in_a_new_directory(home, author):
    await run(home, "billing.py", 70, "v1")
    await send(author, *ORDERS)
    async with process(home, "mailer.py") as mailer, Readers() as readers:
        got = await readers.start(mailer.subscribe("news"))
        await trio.sleep(20)
        assert await run(home, "billing.py", 400, "v2") == ORDERS
    assert got == [] and not losses_of(home)


@beside_a_logger
async def test_a_script_gets_no_gap_from_a_stopped_service(home, author):
    await run(home, "billing.py", 70)
    await send(author, *ORDERS)
    await trio.sleep(290)
    assert await run_until_done(home, "look.py", 20) == []
    assert not losses_of(home)


@beside_a_logger
async def test_runs_that_crash_in_their_first_minute_get_one_gap_and_each_miss_is_listed(home, author):
    got = []
    for _ in range(4):
        async with process(home, "billing.py") as billing, Readers() as readers:
            got.append(await readers.start(billing.subscribe("news")))
            await trio.sleep(20)
            await send(author, b"new")
            await trio.sleep(1)
            home.cut_newest_link()
        await send(author, *ORDERS)
        await trio.sleep(90)
    assert got == [[b"new"], [Lagged(3), b"new"], [b"new"], [b"new"]]
    assert losses_of(home) == 9


@beside_a_logger
async def test_after_a_crash_at_its_start_a_service_gets_its_gap_when_it_goes_on_reading(home, author):
    async with process(home, "billing.py") as billing, Readers() as readers:
        await readers.start(billing.subscribe("news"))
        await trio.sleep(2)
        home.cut_newest_link()
    await send(author, *ORDERS)
    await trio.sleep(400)
    async with process(home, "billing.py") as billing, Readers() as readers:
        got = await readers.start(billing.subscribe("news"))
        for each in b"early", b"late":
            assert not losses_of(home)
            await send(author, each)
            await trio.sleep(20)
    assert got == [b"early", b"late", Lagged(3)] and losses_of(home) == 3


@beside_a_logger
async def test_a_loop_that_has_ended_itself_gets_no_gap_but_a_miss_of_five_minutes_is_listed(home, author):
    for pause_s, listed in (400, 0), (20, 3):
        await run_until_done(home, "billing.py", 5)
        await send(author, *ORDERS)
        await trio.sleep(pause_s)
        assert await run_until_done(home, "billing.py", 5) == []
        assert losses_of(home) == listed


@beside_a_logger
async def test_whoever_stops_the_command_gets_a_gap_and_no_loss_is_listed(home, author):
    await run(home, "dep2p subscribe", 70)
    await send(author, *ORDERS)
    await trio.sleep(400)
    assert await run(home, "dep2p subscribe", 5) == [Lagged(3)]
    await send(author, *ORDERS)
    await run(home, "billing.py", 400)
    assert not losses_of(home)


# Looks


@at_a_site
async def test_a_look_gets_only_new_messages_while_a_backlog_waits(site):
    home, peer = await site.pair()
    async with peer.client() as author:
        await run(home, "billing.py", 70)
        for each in ORDERS:
            await author.publish_reliably("news", each)
        await trio.sleep(360)
        async with process(home, "look.py") as look, Readers() as readers:
            got = await readers.start(look.subscribe("news", keep_seat=False))
            await trio.sleep(5)
            await send(author, b"new")
        assert got == [b"new"]
        assert [each for each in await run(home, "billing.py", 20) if not isinstance(each, Lagged)] == ORDERS


# Failures beside another reader


@pytest.mark.parametrize("first", ["logger", "billing"])
@pytest.mark.parametrize("restarts", [False, True])
def test_a_failure_beside_a_logger_is_listed_once_and_its_replay_arrives(tmp_path, first, restarts):
    async def story(site):
        home, peer = await site.pair()
        billed, is_down = [], True

        async def log(_message):
            await trio.sleep(first != "logger")

        async def bill(message):
            await trio.sleep(first != "billing")
            if is_down and message.body != b"2":
                raise OSError("the database is down")
            billed.append((message.body, message.sender))

        async with peer.client() as author, home.client() as logger, home.client() as billing:
            logger.on_message("news")(log)
            billing.on_message("news")(bill)
            await trio.sleep(70)
            for each in ORDERS:
                with suppress(DeliveryFailedError):
                    await send(author, each)
                await trio.sleep(5)
            if restarts:
                await home.restart()
                await peer.connect(home)
                await trio.sleep(20)
            keeper, other = (billing, author) if first == "logger" else (author, billing)
            assert not (await other.outbox.listing(failed=True)).items
            listed = (await keeper.outbox.listing(failed=True)).items
            assert [(each.code, each.topic) for each in listed] == [(OutcomeCode.HANDLER_FAILED, "news")] * 2
            is_down = False
            assert await keeper.outbox.replay() == 2
            await trio.sleep(20)
            assert billed == [(each, await author.peer_id()) for each in (b"2", b"1", b"3")]
            assert not (await keeper.outbox.listing(failed=True)).items

    run_at_a_site(story, tmp_path)


@at_a_site
async def test_a_failure_on_a_stored_backlog_is_listed(site):
    home, peer = await site.pair()

    async def fail(_message):
        raise OSError("the database is down")

    async with peer.client() as author, process(home, "logger.py") as logger, Readers() as readers:
        await readers.start(logger.subscribe("news"))
        await run(home, "billing.py", 70)
        await send(author, *ORDERS)
        await trio.sleep(5)
        async with process(home, "billing.py") as billing:
            billing.on_message("news")(fail)
            await trio.sleep(5)
            assert len((await billing.outbox.listing(failed=True)).items) == 3


def test_a_failure_on_a_devices_message_beside_a_logger_repeats_it_only_at_a_replay():
    logged = []

    async def log(message):
        logged.append(message.body)

    async def fail(_message):
        await trio.sleep(0.001)  # after the logger, and before the node has stored the message for its programs
        raise OSError("the database is down")

    async def day(run, _office, door):
        door.on_message("news")(log)
        door.on_message(">")(fail)
        await trio.sleep(5)
        device = RawClient(await run.world.mqtt_stream(0), 5)
        await device.send(connect_packet("device", version=5) + packet(0x32, string("news") + b"\0\1\0order"))
        await trio.sleep(10)
        assert (logged, (await door.outbox.listing(failed=True)).lost) == ([b"order"], 1)
        await door.outbox.replay()
        await trio.sleep(10)
        assert logged == [b"order"] * 2

    play_door(day, options=("hub-listeners",))
