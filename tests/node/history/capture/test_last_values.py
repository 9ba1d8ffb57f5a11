"""Which message a queue of last values takes for the last."""

from itertools import permutations
from types import SimpleNamespace

import pytest
import trio

from dep2p import HistoryGap
from dep2p.node.history.capture.last_values import CapturedVersion, LastOfHistory
from dep2p.node.history.capture.recording.log_pages import LogPages
from dep2p.node.history.capture.recording.topic_search import TopicSearch
from dep2p.protocols.capture.position import Position
from dep2p.protocols.rights.right_set import RightSet
from dep2p.testing import MemoryNetwork
from tests.node.history.capture.capture_setup import all_of, fleet, isolate

LAST_ONLY = {"capture_last": True}


async def last(node):
    async with node.subscribe("sensors.>", last=True) as messages:
        return await all_of(messages, 3)


async def test_an_older_write_that_arrives_later_does_not_replace_the_value(autojump_clock):
    network = MemoryNetwork()
    async with fleet(options=LAST_ONLY, network=network) as (keeper, laptop, panel):
        isolate(network, laptop, (keeper, panel))
        older = await laptop.publish_reliably("sensors.a", b"older")
        await trio.sleep(0.001)  # otherwise both have the same virtual time
        await (await panel.publish_reliably("sensors.a", b"newer")).wait()
        network.heal()
        await older.wait()
        assert await last(panel) == [b"newer"]


@pytest.mark.long
async def test_a_copy_that_was_away_takes_the_new_value_and_spreads_no_old_one(autojump_clock):
    network = MemoryNetwork()
    async with fleet(capturing=2, options=LAST_ONLY, network=network) as (first, second, valve):
        await valve.publish("sensors.a", b"open")
        await trio.sleep(1)
        isolate(network, second, (first, valve))
        await trio.sleep(200)
        await valve.publish("sensors.a", b"closed")
        await trio.sleep(200)
        async with first.subscribe("sensors.>", last=True) as messages:
            network.heal()
            assert await all_of(messages, 60) == [b"closed"]
        isolate(network, second, (first,))
        assert await last(second) == [b"closed"]


@pytest.mark.parametrize("error_ns", [10**17, -(10**17)])
async def test_an_authors_wrong_clock_neither_pins_a_value_nor_hides_its_own(autojump_clock, monkeypatch, error_ns):
    async with fleet(options=LAST_ONLY) as (keeper, device, panel):
        now_us = keeper.queues.ownership.engine.wall_us
        for author, body, by_ns in ((device, b"1", 0), (device, b"2", error_ns), (panel, b"3", 0)):
            clock = SimpleNamespace(time_ns=lambda by_ns=by_ns: now_us() * 1_000 + by_ns)
            monkeypatch.setattr("dep2p.node.history.capture.realm_clock.time", clock)
            await (await author.publish_reliably("sensors.a", body)).wait()
            assert await last(keeper) == [body]


async def test_only_a_retained_empty_message_removes_a_value(autojump_clock):
    async with fleet(2, options=LAST_ONLY) as (keeper, device):
        await device.publish("sensors.empty", b"")
        await device.publish("sensors.retired", b"21")
        await trio.sleep(1)
        await keeper.publish("sensors.retired", b"", retain=True)
        await trio.sleep(8)
        assert await last(device) == [b""]


@pytest.mark.parametrize("buffer_items", [4, 65_536])
async def test_many_values_of_one_author_move_the_position_together(autojump_clock, monkeypatch, buffer_items):
    async with fleet(options=LAST_ONLY) as (_, device, panel):
        bodies = [b"%d" % number for number in range(300)]
        for body in bodies:
            await device.publish(f"sensors.{body.decode()}", body)
        await trio.sleep(1)
        steps, take = [], Position.take
        monkeypatch.setattr(Position, "take", lambda position, step: steps.append(step) or take(position, step))
        async with panel.subscribe("sensors.>", last=True, buffer_items=buffer_items) as messages:
            assert await all_of(messages, 3) == bodies
            await device.publish("sensors.0", b"live")
            assert await all_of(messages, 3) == [b"live"]
        assert len(steps) < 20


@pytest.mark.parametrize("fault", ["forged", "unwanted", "denied"])
async def test_a_bad_value_among_good_ones_of_its_author_is_a_gap(autojump_clock, monkeypatch, fault):
    async with fleet(options=LAST_ONLY) as (_, device, panel):
        for name in "a", "b", "bad.topic" if fault == "unwanted" else "bad", "c":
            await device.publish(f"sensors.{name}", name.encode())
        await trio.sleep(1)
        make_page, allows = LogPages._page, RightSet.allows

        def forged_page(*arguments):
            page = make_page(*arguments)
            page.rows[:] = [(*row[:3], row[3].replace(b"bad", b"odd")) for row in page.rows]
            return page

        def allows_others(rights, kind, name=">"):
            return allows(rights, kind, name) and (kind.name != "PUBLISH" or name[-2:] in (".a", ".b", ".c"))

        patches = {
            "forged": (LogPages, "_page", forged_page),
            "unwanted": (TopicSearch, "test_of", lambda *_: None),
            "denied": (RightSet, "allows", allows_others),
        }
        monkeypatch.setattr(*patches[fault])
        async with panel.subscribe("sensors.*", last=True) as messages:
            first, second, gap, third = await all_of(messages, 3)
        assert (first, second, type(gap), third) == (b"a", b"b", HistoryGap, b"c")


def test_copies_agree_in_any_order_although_a_clock_went_back():
    versions = [CapturedVersion(*each, 0, True, 0) for each in ((30, 1, b"a"), (20, 1, b"b"), (10, 2, b"a"))]
    for order in permutations(versions):
        index = LastOfHistory()
        for seq, version in enumerate(order, 1):
            index.add(seq, "x", version)
        assert [order[seq - 1] for seq in index.find(0, 3, 9, bool)[0]] == [versions[1]]
