"""A queue stores which of its options were chosen, since a default's value does not tell."""

import copy
import dataclasses

import pytest

from dep2p import QueueOptions
from dep2p.config.loader import load_config
from dep2p.daemon.queue_settings import queue_settings
from dep2p.protocols.queues.admin import CreateQueue
from dep2p.protocols.queues.chosen_options import chosen_in
from dep2p.protocols.queues.options import portable_options
from dep2p.protocols.queues.wire.admin import decode_admin, encode_admin, parse_request
from dep2p.testing import MemoryRealm

USUAL = QueueOptions()


@pytest.mark.parametrize(
    ("options", "chosen"),
    [
        (None, ()),
        (USUAL, ()),
        (dataclasses.replace(USUAL, partitions=2), ()),
        (portable_options(USUAL), ()),
        ({"dead_items_max": 100_000}, ("dead_items_max",)),
        (QueueOptions(max_attempts=5, delay_max_s=3_600), ("max_attempts", "delay_max_s")),
    ],
    ids=["none", "an object", "a copy", "as 0.14.0 sends an object", "a mapping", "named in an object"],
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


def test_options_with_a_choice_are_copied_and_compared_by_their_values():
    assert copy.deepcopy(QueueOptions(max_attempts=5)) == QueueOptions(max_attempts=5) == USUAL


def test_a_choice_travels_where_an_older_broker_ignores_it():
    request = CreateQueue(queue="jobs", chosen=("max_attempts",))
    assert encode_admin(request) == b'{"op":"create","queue":"jobs","extensions":{"chosen":["max_attempts"]}}'
    assert parse_request(decode_admin(encode_admin(request))) == request
