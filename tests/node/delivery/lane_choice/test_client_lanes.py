"""An MQTT client's message passes the backlog of other clients, but never its own or that of its topic."""

import pytest
import trio

from dep2p import Identity
from dep2p.protocols.delivery.lanes import CLIENT_LANE, PASSING_LANES
from dep2p.protocols.delivery.readers.exchange import EqualExchange
from dep2p.protocols.delivery.readers.wire import TableNews
from dep2p.protocols.delivery.sender_keys import will_id_for
from tests.node.delivery.lane_choice.client_lanes_setup import publish
from tests.node.delivery.log.log_setup import WEEK_S, in_a_fleet, numbers, read
from tests.node.delivery.readers.changing_readers_setup import capture, history


@in_a_fleet
async def test_a_reading_keeps_its_time_at_a_site_that_first_starts_offline(fleet):
    await capture(fleet.hub)
    fleet.identities["site"] = Identity.generate()
    fleet.network.partition(fleet.hub.peer_id, fleet.identities["site"].peer_id)
    async with fleet.running("site") as site:
        await publish(site, "sensor", "a.temp", b"20")
        await trio.sleep(100)
        fleet.network.heal()
        async with fleet.hub.subscribe("a.>", since_s=WEEK_S) as messages:
            reading = await anext(messages)
        assert reading.received_at_s - reading.published_at_s > 99


def test_a_reading_during_the_first_exchange_of_readers_does_not_overtake_the_offline_ones(tmp_path, monkeypatch):
    """The site has learnt of a subscriber that it has never reached, and not yet of the capture."""

    async def story(fleet):
        await capture(fleet.hub)
        async with fleet.running("display") as display, display.subscribe("a.>"):
            site_id = fleet.identities.setdefault("site", Identity.generate()).peer_id
            for each in (fleet.hub, display):
                fleet.network.partition(each.peer_id, site_id)
            async with fleet.running("site") as site:
                await publish(site, "sensor", "a.temp", b"0")
                known, held, handle = site.delivery().topics.readers.known, [], EqualExchange.handle

                def hold_back(exchange, message):
                    is_late = held or isinstance(message, TableNews)
                    is_display = isinstance(message, TableNews) and not message.table.rows[0].is_capture
                    if known in vars(exchange).values() and is_late and not is_display:
                        held.append((exchange, message))
                    else:
                        handle(exchange, message)

                monkeypatch.setattr(EqualExchange, "handle", hold_back)
                fleet.network.heal()
                await trio.sleep(70)
                assert list(known.directory.of_topic("a.temp")) == [display.peer_id]
                await publish(site, "sensor", "a.temp", b"1")
                await trio.sleep(1)
                monkeypatch.undo()
                for each in held:
                    handle(*each)
                await trio.sleep(10)
                assert await history(fleet.hub) == numbers(2)

    in_a_fleet(story)(tmp_path)


@pytest.mark.long_except("True")
@pytest.mark.parametrize("is_leaf", [False, True])
def test_clients_keep_their_lanes_through_a_restart_and_a_capture_its_one_order(tmp_path, is_leaf):
    async def story(fleet):
        async with fleet.running("reader") as reader, reader.subscribe("a.>"):
            await capture(reader)
            await trio.sleep(5)
        async with fleet.running("site", is_leaf=is_leaf) as site:
            while not site.delivery().topics.discovery.knows("a.>"):  # noqa: ASYNC110  (no client passes a backfill)
                await trio.sleep(1)
            for body in numbers(70):
                await publish(site, "sensor", "a.temp", body)
                await trio.sleep(0.1)
            assert await publish(site, "door", "a.alarm", b"open") == PASSING_LANES[0]
        async with fleet.running("site") as site:
            assert await publish(site, "sensor", "a.alarm", b"hot") == CLIENT_LANE
            assert await publish(site, "one-shot", "a.temp", b"70") == CLIENT_LANE
            assert await publish(site, "", "a.state", b"gone", will_id_for("sensor", 1)) == CLIENT_LANE
            assert await publish(site, "door", "a.temp", b"cold") == PASSING_LANES[0]
            sent = [*numbers(70), b"open", b"hot", b"70", b"gone", b"cold"]
            async with fleet.running("reader") as reader, reader.subscribe("a.>") as messages:
                assert sorted(await read(messages)) == sorted(sent)
                assert await history(reader) == sent
            assert not site.delivery().outbox() + site.delivery().lost()

    in_a_fleet(story)(tmp_path)


@in_a_fleet
async def test_an_alarm_passes_a_large_burst_at_once_but_not_a_small_one(fleet):
    await fleet.leave_subscribed("reader", "a.>")
    async with fleet.running("site") as site:
        while not site.delivery().topics.discovery.knows("a.>"):  # noqa: ASYNC110  (no client passes a backfill)
            await trio.sleep(1)
        began_s, frames = trio.current_time(), [bytes([number]) * 100_000 for number in range(24)]
        for body in frames[:8]:
            await publish(site, "camera", "a.frame", body)
        assert await publish(site, "sensor", "a.temp", b"20") == CLIENT_LANE
        for body in frames[8:]:
            assert await publish(site, "camera", "a.frame", body) == CLIENT_LANE
        assert await publish(site, "door", "a.alarm", b"open") == PASSING_LANES[0]
        assert trio.current_time() - began_s < 1
        async with fleet.running("reader") as reader, reader.subscribe("a.>") as messages:
            got = await read(messages)
        assert got.count(b"open") == 1
        assert [each for each in got if each != b"open"] == [*frames[:8], b"20", *frames[8:]]
