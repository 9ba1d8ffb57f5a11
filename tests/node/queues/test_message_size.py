"""The size of a queue's messages can change, and a program that creates its queue at each start does not notice."""

import re
from contextlib import asynccontextmanager

import pytest
import trio

from dep2p import Identity, Limits, Node, QueueOptions, QueueSettings, Realm
from dep2p.config.loader import load_config
from dep2p.daemon.api.monitor.drop_counters import shown_as
from dep2p.daemon.queue_settings import queue_settings
from dep2p.errors import Dep2pError, MessageTooLargeError, QueueExistsError
from dep2p.node.queues.distributed.repair import CHECK_S
from dep2p.protocols.queues.options import options_as_dict
from dep2p.protocols.queues.repeated_create import OF_SETTINGS
from dep2p.testing import MemoryNetwork
from tests.node.queues.distributed.distributed_setup import cluster, key_at, make

MIB = 1 << 20


@pytest.fixture
def start(autojump_clock, tmp_path):
    """Start a node on the same data directory."""
    identity = Identity.generate()

    @asynccontextmanager
    async def started(defaults=None, **options):
        host = MemoryNetwork().host(identity)
        queues = defaults and QueueSettings(defaults=QueueOptions(**defaults))
        async with Node.open(host=host, identity=identity, data_dir=tmp_path, queues=queues, **options) as node:
            yield node.queues

    return started


@pytest.mark.parametrize(
    "setting",
    [
        {"message_bytes_max": 4 * MIB},
        {"max_attempts": 10},
        {"msg_timeout_s": 2_000.0, "msg_timeout_max_s": 2_000.0},
        {"items_max": 5, "bytes_max": 5_000},
        {"ttl_s": 60.0},  # only QueueSettings can decide it
    ],
    ids="-".join,
)
async def test_a_setting_can_be_added_and_removed(start, setting):
    async with start() as queues:
        await queues.create("before")
    async with start(setting) as queues:
        await queues.create("before")
        await queues.create("meanwhile")
    async with start() as queues:
        await queues.create("meanwhile")
        assert (await queues.info("before")).options == QueueOptions()
        assert (await queues.info("meanwhile")).options == QueueOptions(**setting)
        with pytest.raises(QueueExistsError, match=next(iter(setting))):
            await queues.create("before", setting)


@pytest.mark.parametrize("setting", [{"msg_timeout_s": 120}, {"ttl_s": 3_600}], ids="-".join)
async def test_a_default_time_may_be_a_whole_number(start, setting):
    for _ in range(2):
        async with start(setting) as queues:
            await queues.create("jobs")
            await queues.create("fractions", dict.fromkeys(setting, 1.5))
            assert (await queues.info("jobs")).options == QueueOptions(**setting)


async def test_a_size_from_the_nodes_limit_is_no_difference_from_an_options_object(start):
    for limit in (4 * MIB, 8 * MIB, MIB):
        async with start(limits=Limits(message_bytes_max=limit)) as queues:
            await queues.create("jobs", {"max_attempts": 3})
            await queues.create("jobs", QueueOptions(max_attempts=3))
            assert (await queues.info("jobs")).options.message_bytes_max == 4 * MIB


async def test_a_size_that_a_program_has_named_still_differs_from_an_options_object(start):
    async with start(limits=Limits(message_bytes_max=4 * MIB)) as queues:
        await queues.create("named", {"message_bytes_max": 2 * MIB})
        await queues.create("unnamed")
        for name, options in (("named", QueueOptions()), ("unnamed", QueueOptions(message_bytes_max=2 * MIB))):
            with pytest.raises(QueueExistsError, match="different message_bytes_max"):
                await queues.create(name, options)


async def test_an_option_that_no_setting_has_decided_still_differs(start):
    async with start({"max_attempts": 10}) as queues:
        await queues.create("jobs", {"ttl_s": 60})
        with pytest.raises(QueueExistsError, match=r"different ttl_s$"):
            await queues.create("jobs")
        with pytest.raises(QueueExistsError, match=r"different max_attempts$"):
            await queues.create("jobs", QueueOptions(ttl_s=60))


def test_the_exempt_options_are_those_of_a_daemons_configuration(tmp_path):
    flags = {f"queues.{name}": 7_000 for name in ("msg_timeout_s", "max_attempts", "items_max", "bytes_max")}
    config = load_config(flags={**flags, "limits.message_bytes_max": 2 * MIB, "node.data_dir": tmp_path}, environ={})
    decided = options_as_dict(queue_settings(config).defaults).items() - options_as_dict(QueueOptions()).items()
    assert {name for name, _ in decided} == OF_SETTINGS


@pytest.mark.parametrize(
    ("limit", "defaults", "expected"), [(4 * MIB, None, 4 * MIB), (4_096, None, MIB), (4 * MIB, {"ttl_s": 5}, MIB)]
)
async def test_new_queues_follow_only_a_raised_limit_and_not_against_explicit_settings(
    start, limit, defaults, expected
):
    async with start(defaults, limits=Limits(message_bytes_max=limit)) as queues:
        await queues.create("jobs")
        assert (await queues.info("jobs")).options.message_bytes_max == expected


async def test_a_new_size_lasts_and_keeps_messages_positions_and_programs(start):
    async with start() as queues:
        await queues.create("jobs", QueueOptions())
        await queues.publish_many("jobs", [b"done", b"waiting"])
        async with queues.consume("jobs", "work", count=1) as messages:
            await (await anext(messages)).finish(durable=True)
        with pytest.raises(MessageTooLargeError, match="`dep2p queue message-size jobs 3M`"):
            await queues.publish("jobs", bytes(2 * MIB))
        with pytest.raises(QueueExistsError, match="dep2p queue message-size"):
            await queues.create("jobs", {"message_bytes_max": 3 * MIB})
        for size in [*range(100, 140), 3 * MIB]:
            await queues.set_message_size("jobs", size)
        await queues.publish("jobs", bytes(2 * MIB))
    async with start() as queues:
        for options in (None, QueueOptions(), {"message_bytes_max": 139}, {"message_bytes_max": 3 * MIB}):
            await queues.create("jobs", options)
        with pytest.raises(QueueExistsError):
            await queues.create("jobs", {"message_bytes_max": 2 * MIB})
        assert (await queues.info("jobs")).options.message_bytes_max == 3 * MIB
        await queues.set_message_size("jobs", 10)
        async with queues.consume("jobs", "work", max_in_flight=2) as messages:
            assert [len((await anext(messages)).body) for _ in range(2)] == [7, 2 * MIB]
        with pytest.raises(ValueError, match="message_bytes_max"):
            await queues.set_message_size("jobs", 0)


@pytest.mark.usefixtures("machine_clock")
async def test_all_shards_get_the_size_also_one_that_was_down_and_a_differing_one_is_repaired(autojump_clock):
    async with cluster(2) as nodes:
        queues = nodes.sides[0].queues
        shard = (await make(queues, nodes.sides, 2, message_bytes_max=10)).shards[1].shard
        keys = [key_at(await queues.route("jobs"), side.peer)[0] for side in nodes.sides]
        await nodes.kill(1)
        with pytest.raises(Dep2pError, match="is recorded"):
            await queues.set_message_size("jobs", 100)
        with pytest.raises(MessageTooLargeError, match=re.escape("`dep2p queue message-size jobs 1M --realm")):
            await queues.publish("jobs", bytes(101), key=keys[0])
        await nodes.restart(1)
        await trio.sleep(CHECK_S + 15)
        for key in keys:
            await queues.publish("jobs", bytes(100), key=key)
        await nodes.sides[1].queues.set_message_size(shard, 10)
        await trio.sleep(CHECK_S + 15)
        await queues.publish("jobs", bytes(100), key=keys[1])
        assert (await queues.info("jobs")).messages == 3


async def test_a_member_with_a_lower_limit_refuses_at_once_and_says_so(autojump_clock, caplog):
    network, realm, body = MemoryNetwork(), Realm.generate("team"), bytes(4 * MIB)

    def opened(**options):
        host = network.host()
        return Node.open(realm, host=host, identity=host.identity, **options)

    async with opened() as low, opened(bootstrap=low.listen_addrs(), limits=Limits(message_bytes_max=5 * MIB)) as high:
        await trio.sleep(3)
        await low.queues.of().create("at-low", {"message_bytes_max": 5 * MIB})
        with pytest.raises(MessageTooLargeError, match=f"the limit of the broker's node {low.peer_id}"):
            await high.queues.at(low.peer_id).publish("at-low", body, timeout_s=1)
        await high.queues.at(low.peer_id).publish("at-low", b"small")
        assert low.counters()["quota_refused_message_size"] == 1
        assert "too large" in shown_as("quota_refused_message_size").text

        await (await high.queues.of().create("at-high")).publish(body)
        with trio.move_on_after(1):
            async with low.queues.at(high.peer_id).consume("at-high", "work") as messages:
                await anext(messages)
        assert re.search("too large for this node: .*Raise .limits. message_bytes_max", caplog.text)
