"""Each rule must notice a fault that is planted in the product, within a few seeds of a plan that can meet it."""

import pkgutil
from functools import reduce
from unittest.mock import patch

import pytest

from dep2p.protocols.queues.admin import ResumeQueue
from dep2p.protocols.queues.stalls import Stall
from tests.simulation.queues.contract import RULES, breaches_of
from tests.simulation.queues.plan import FIRST_LIMIT_S, QueuePlan, queue_plan_of
from tests.simulation.queues.story import simulate_queue

BATCHES = "protocols.queues.batches.queue_batches.QueueBatches"
CHANNEL = "protocols.queues.channel.Channel"
CORE = "protocols.queues.clients.push_consumer.PushCore"
EXPIRED = "client.queues.push_consumer.ClientPushedMessage.expired"
TAKES_TURN = "protocols.queues.exclusive_channel.ExclusiveChannel._takes_turn"
LETS_OVERTAKE = "protocols.queues.exclusive_channel.lets_overtake"
SEEDS = 8


def nothing(*_arguments, **_options):
    return None


def crash(*_arguments):
    raise RuntimeError("planted")


async def under_two_ids(queues, real, name, body, dedup_id, **options):
    await real(queues, name, body, dedup_id + " again", **options)
    return await real(queues, name, body, dedup_id, **options)


def finish_some_unseen(channel, real, position, message, *times):
    if message.seq % 5:
        return real(channel, position, message, *times)
    channel._done(position, message.seq)
    return False


def finish_one_tick_unseen(channel, real, position, message, *times):
    channel.counts["ticks"] += message.body == b"tick"
    if message.body != b"tick" or channel.counts["ticks"] != 3:
        return real(channel, position, message, *times)
    channel._done(position, message.seq)
    return False


def always_a_sign(queue, _real):
    return [Stall(queue.namespace, queue.name, "c", "undelivered")]


def with_first_limit(consumer, real, key, now, _held_max_s):
    return real(consumer, key, now, FIRST_LIMIT_S)


def with_attempts(attempts):
    return lambda core, real, arrivals, now: real(core, [each._replace(attempts=attempts) for each in arrivals], now)


PLANTED = {
    # rule: what is replaced, its replacement (a function gets the original second), and the fields of the plan
    "daemon_error": ("protocols.queues.stalls.StallClock.stalls", crash, ""),
    "twice": ("client.queues.queues.ClientQueues.publish_once", under_two_ids, ""),
    "unwanted": ("protocols.queues.filters.Filter.matches", lambda *_arguments: True, "extras=filter"),
    "dead": (f"{CHANNEL}._is_used_up", lambda _channel, _real, attempts: attempts >= 1, ""),
    "never_ended": (f"{CHANNEL}._look_at", finish_some_unseen, "extras=filter"),
    "undone": (EXPIRED, property(lambda message: message.id.endswith("7")), "extras=threads"),
    "hidden_repeat": (f"{CORE}.arrived", with_attempts(1), ""),
    "missed_tick": (f"{CHANNEL}._look_at", finish_one_tick_unseen, "extras=filter"),
    "disorder": (LETS_OVERTAKE, lambda *_arguments: True, "kind=loop extras=default-order skew=50"),
    "overlap": (TAKES_TURN, lambda *_arguments: True, "kind=exec-fifo skew=50"),
    "stale_effect": (
        EXPIRED,
        False,
        "kind=fifo partitions=2 extras=threads faults=freeze machine=1 slow_machine=1 lasts_s=200",
    ),
    "stall": (f"{CORE}.window", 1, "slots=4"),
    "unnamed": (f"{CHANNEL}._make_ready", nothing, "extras=filter"),
    "false_alarm": ("node.queues.broker.stall_watch.signs_of", always_a_sign, ""),
    "held_publisher": ("node.queues.broker.connection._RETRY_AFTER_MS", 200_000, "items_max=8"),
    "cancelled": ("protocols.queues.clients.push_consumer.RENEW_SHARE", 10.0, "timeout_s=60 slots=4"),
    "repeated": ("protocols.queues.jobs.SMALL_RESULT_BYTES", 10**9, "slots=4 timeout_s=60 extras=thin"),
    "batch_not_called_off": (f"{BATCHES}.cancel", nothing, "extras=cancelled-batch"),
    "pause_lapsed": (
        "node.queues.distributed.repair.channel_differences",
        lambda shard, _real, _shards, channel, _found: [ResumeQueue(queue=shard, channel=channel.name)],
        "shards=2 partitions=2 faults=pause-in-outage",
    ),
    "miscounted": (f"{CORE}.arrived", with_attempts(2), ""),
    "charged_for_stop": (f"{CHANNEL}.release", nothing, "slots=2 faults=deploy,deploy,deploy"),
    "early_retry": (f"{CORE}._retry_at", lambda core, real, entry, _at: real(core, entry, 0.0), "kind=fifo"),
    "passed_over": ("protocols.queues.priorities.PriorityIndex.add", nothing, "extras=priorities items_max=1000"),
    "cut_short": ("protocols.queues.consumer.ChannelConsumer.touch", with_first_limit, "extras=long"),
    "wrong_outcome": (f"{BATCHES}.finished", nothing, "extras=batch"),
    "not_called_off": ("node.queues.broker.operations.deferred._may_be_held", nothing, "extras=cancellations"),
}


def with_original(fault, real):
    return lambda first, *arguments, **options: fault(first, real, *arguments, **options)


def test_each_rule_has_a_planted_fault():
    assert PLANTED.keys() == RULES.keys()


@pytest.mark.long_except("undone")
@pytest.mark.timeout(600)
@pytest.mark.parametrize("rule", PLANTED)
def test_a_rule_notices_its_planted_fault(rule):
    target, fault, fields = PLANTED[rule]
    if callable(fault):
        fault = with_original(fault, pkgutil.resolve_name(f"dep2p.{target}"))
    for seed in range(SEEDS):
        assignments = ["kind=push", "shards=0", "extras=", "faults=", *fields.split()]
        plan = reduce(QueuePlan.changed, assignments, queue_plan_of(seed))
        with patch(f"dep2p.{target}", fault):
            is_noticed = rule in breaches_of(simulate_queue(plan))
        if is_noticed:
            assert rule not in breaches_of(simulate_queue(plan))
            return
    pytest.fail("no seed noticed it")
