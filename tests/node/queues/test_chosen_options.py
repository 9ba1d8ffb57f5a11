"""An option that nobody has chosen is None, and a queue reports the value in force."""

import dataclasses

import pytest

from dep2p import Node, QueueOptions, QueueSettings, Realm
from dep2p.config.loader import load_config
from dep2p.daemon.queue_settings import queue_settings
from dep2p.protocols.queues.admin import CreateQueue
from dep2p.protocols.queues.chosen_options import chosen_in
from dep2p.protocols.queues.options import compact_options, with_defaults
from dep2p.protocols.queues.wire.admin import decode_admin, encode_admin, parse_request
from dep2p.testing import MemoryNetwork, MemoryRealm

USUAL = QueueOptions()


@pytest.mark.parametrize(
    ("options", "chosen"),
    [
        (None, ()),
        (USUAL, ()),
        (dataclasses.replace(USUAL, partitions=2), ()),
        (compact_options(with_defaults(USUAL)), ()),
        (dataclasses.asdict(USUAL), ()),
        (dataclasses.replace(QueueOptions(max_attempts=5), partitions=2), ("max_attempts",)),
        ({"dead_items_max": 100_000}, ("dead_items_max",)),
        (QueueOptions(max_attempts=5, delay_max_s=3_600), ("max_attempts", "delay_max_s")),
    ],
    ids=[
        "none",
        "an object",
        "a copy",
        "every value",
        "as a dict",
        "a copy of a choice",
        "a mapping",
        "named in an object",
    ],
)
async def test_a_choice_outlasts_a_restart_and_a_repeated_create(autojump_clock, tmp_path, options, chosen):
    realm = MemoryRealm()
    async with realm.client(data_dir=tmp_path) as client:
        await client.queues.create("jobs", options)
    async with realm.client(data_dir=tmp_path) as client:
        stored = await client.queues.info("jobs")
        assert stored.chosen == chosen
        for again in (options, None, stored.options):
            assert (await (await client.queues.create("jobs", again)).info()).chosen == chosen


async def test_a_repeated_create_chooses_for_a_queue_that_has_stored_no_choice(autojump_clock):
    async with MemoryRealm().client() as client:
        await client.queues.create("jobs")
        jobs = await client.queues.create("jobs", {"max_attempts": 5})
        assert (await jobs.info()).chosen == ("max_attempts",)


@pytest.mark.parametrize(("text", "chosen"), [("", ()), ("max_attempts = 5", ("max_attempts",))])
def test_a_daemons_setting_is_a_choice(tmp_path, text, chosen):
    (tmp_path / "config.toml").write_text(f"[queues]\n{text}\n")
    config = load_config(flags={"node.data_dir": str(tmp_path)}, environ={})
    assert chosen_in(queue_settings(config).defaults) == chosen


def test_a_choice_of_the_default_differs_from_no_choice():
    assert QueueOptions(max_attempts=5) != USUAL
    with pytest.raises(ValueError, match="items_max"):
        QueueOptions(items_max=None)


async def test_reported_options_have_values_and_a_queue_made_from_them_has_no_choice(autojump_clock):
    async with MemoryRealm().client() as client:
        reported = (await (await client.queues.create("jobs", QueueOptions(ttl_s=9))).info()).options
        values = reported.max_attempts, reported.delay_max_s, reported.dead_items_max, reported.retention_s
        assert (*values, reported.order) == (5, 3_600, 100_000, 0, "best_effort")
        assert reported in {QueueOptions(ttl_s=9)} and reported != USUAL
        second = await client.queues.create("second", dataclasses.replace(reported, partitions=2))
        assert (await second.info()).chosen == ()


async def test_an_object_does_not_take_the_nodes_attempts_and_a_mapping_does(autojump_clock):
    settings, host = QueueSettings(store="memory", defaults=QueueOptions(max_attempts=3)), MemoryNetwork().host()
    async with Node.open(Realm.generate("firm"), host=host, identity=host.identity, queues=settings) as node:
        made = {"object": USUAL, "mapping": {"max_attempts": None}}
        infos = [await (await node.queues.create(name, options)).info() for name, options in made.items()]
        assert [(each.options.max_attempts, each.chosen) for each in infos] == [(5, ()), (3, ())]


def test_a_choice_travels_in_a_field_of_its_own():
    request = CreateQueue(queue="jobs", chosen=("max_attempts",))
    assert encode_admin(request) == b'{"op":"create","queue":"jobs","chosen":["max_attempts"]}'
    assert parse_request(decode_admin(encode_admin(request))) == request
