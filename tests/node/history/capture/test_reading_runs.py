"""A reader that takes a run at once gives the same items, and saves the same positions, as one that does not."""

import copy
import pickle
from random import Random
from unittest.mock import patch

import pytest
import trio
from msgspec.structs import replace

from dep2p.gossipsub.chained_headers import ChainedHeaders, decoded_chained_headers
from dep2p.gossipsub.headers import decoded_headers
from dep2p.node.history.capture.reading.runs import RunDelivery
from dep2p.node.history.capture.recording.log_pages import LogPages
from dep2p.protocols.capture.position import StepRun
from dep2p.protocols.capture.wire import encode
from tests.node.history.capture.capture_setup import all_of, fleet, gaps_marked, numbered
from tests.node.history.capture.mixed_site import PATTERN, signed_by
from tests.node.realm.rights.certificates import certify


def as_bursts(nodes, rng):
    """Messages of several authors and both chains, of which a few are lost."""
    lanes = []
    for node in nodes:
        kinds = [kind for _ in range(4) for kind in [rng.random() < 0.3] * 20]
        signed = signed_by(node, [(f"sensors.{rng.randrange(3)}", kind) for kind in kinds], nodes[0])
        lanes.append([each for each in signed if rng.random() > 0.04])
    while waiting := [each for each in lanes if each]:
        lane, count = rng.choice(waiting), rng.randint(1, 30)
        yield lane[:count]
        del lane[:count]


async def items_and_positions(node, name, seed):
    """Read in batches, and confirm each backwards, so that the position moves by any part of a run."""
    rng, seen, confirms = Random(seed), [], []
    async with node.subscribe(PATTERN, durable=name) as messages:
        (reader,) = node.services().captures._readers
        await trio.sleep(1)
        while len(messages):
            seen.append(getattr(item := await anext(messages), "id", item))
            confirms += [messages.hold()] if hasattr(item, "id") else []
            if rng.random() < 0.2:
                while confirms:
                    await confirms.pop()()
                seen.append(encode(reader._durable._position))
        return [*seen, encode(reader._progress.position)]


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(each, marks=pytest.mark.long) for each in range(2, 30))])
async def test_runs_change_no_item_and_no_position(autojump_clock, seed):
    async with fleet(2) as nodes:
        for burst in as_bursts(nodes, Random(seed)):
            await nodes[0].services().captures.store(burst)
        with patch.object(StepRun, "step", autospec=True, side_effect=StepRun.step) as stepped:
            by_runs = await items_and_positions(nodes[0], "runs", seed)
        assert stepped.call_count > 10
        with patch.object(RunDelivery, "deliver", return_value=[]):
            assert await items_and_positions(nodes[0], "singly", seed) == by_runs


@pytest.mark.parametrize("part", ["data", "envelope"])
async def test_a_changed_row_inside_a_live_run_is_refused(autojump_clock, monkeypatch, part):
    def changed(row):
        return (*row[:3], b"!") if part == "data" else (*row[:2], row[2].replace(b"sensors.a", b"sensors.b"), row[3])

    def page_of(*arguments, real=LogPages._page):
        page = real(*arguments)
        return replace(page, rows=[changed(row) if row[3] == b"9" else row for row in page.rows])

    monkeypatch.setattr(LogPages, "_page", page_of)
    async with fleet(1) as (hub,), hub.subscribe(PATTERN, durable="x") as messages:
        await hub.services().captures.store(signed_by(hub, [("sensors.a", False)] * 20))
        found = await all_of(messages, 5)
    assert [each for each in found if isinstance(each, bytes)] == numbered(0, 9) + numbered(10, 20)
    assert "signature" in found[9].reason


@pytest.mark.parametrize(("topic", "rights"), [("sensors.b", "publish:sensors.a"), ("other", "publish")])
async def test_each_message_of_a_run_needs_its_right_and_a_wanted_topic(autojump_clock, topic, rights):
    async with fleet(2) as (hub, site):
        signed = signed_by(site, [(each, False) for each in [topic, *["sensors.a"] * 4, topic]])
        certify(site, rights, at=[hub, site])
        await trio.sleep(10)
        (running,) = hub.services().captures._running.values()
        await running.recorder.store(signed[1:], {})
        async with hub.subscribe(PATTERN, since_s=60) as messages:
            assert gaps_marked(await all_of(messages, 5)) == [*numbered(1, 5), "gap"]


async def test_headers_that_are_read_late_equal_the_general_ones(autojump_clock):
    async with fleet(1) as (hub,):
        encoded = signed_by(hub, [("sensors.a", True)] * 2)[1].headers.encoded
    late, general = decoded_chained_headers(encoded), decoded_headers(encoded)
    assert type(late) is ChainedHeaders
    for each in (late, copy.deepcopy(late), pickle.loads(pickle.dumps(late))):
        assert (each, each.own, {*each.own_keys}, each.is_plain) == (
            general,
            general.own,
            {*general.own},
            general.is_plain,
        )
