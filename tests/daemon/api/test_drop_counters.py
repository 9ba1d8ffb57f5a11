"""`check` shows every counter of drops, delays and refusals, or the table says why it does not."""

import re
from fnmatch import fnmatchcase
from unittest.mock import Mock

import pytest
import trio

from dep2p.base.limits import Limits
from dep2p.config.loader import load_config
from dep2p.control.monitor import MonitorQuery
from dep2p.daemon.api.context import open_control
from dep2p.daemon.api.monitor import service
from dep2p.daemon.api.monitor.drop_counters import SHOWN, shown_as
from dep2p.daemon.api.monitor.drops import drop_findings, ends_soon, read_drops
from dep2p.daemon.controlled_node import watch_drops
from dep2p.daemon.recent_counts import WINDOW_MINUTES, CountKey, RecentCounts
from dep2p.errors import QueueFullError
from dep2p.protocols.queues.options import QueueOptions
from dep2p.testing import open_nodes
from tests.daemon.api.counter_names import counters_in, counters_in_source
from tests.daemon.api.harmless_counters import HARMLESS

TROUBLE = re.compile(
    r"drop|refus|delay|reject|denied|full|_max|limit|_rate|lost|lag|wait|held|paus|throttl|slow|stall|timed_out|timeout"
    r"|expired|fail|evict|forgot|missed|given_up|gave_up|abandon|_cut|error|crash|malformed|_not_|overflow|busy|surplus"
    r"|out_of|broken|_late|damaged|skipped|abort|gaps|resets|_dead$|undeliver|exceeded|too_|blocked|discard|ignored"
    r"|_left_no|in_doubt|violation|wrong|_reset_|ended_(memory|bytes|time|silent|connection)|\*"
)
"""Words by which a counter's name tells of a drop, a delay or a refusal. A name that is made at run time may."""
COUNTED_ELSEWHERE = {
    "control_connections_refused",
    "control_log_lines_dropped",
    "delivery_messages_failed",
    "host_outbound_refused_connections_max",
    "delivery_messages_expired",
}
"""Counters whose names the search cannot see."""


@pytest.fixture(scope="module")
def counters():
    return counters_in_source()


def is_listed(name):
    return shown_as(name) is not None or name in " ".join(HARMLESS).split() or name.startswith("flow_")


def test_every_counter_of_drops_is_shown_or_harmless(counters):
    missing = {name: file for name, file in counters.items() if TROUBLE.search(name) and not is_listed(name)}
    assert not missing, "add these to SHOWN in dep2p/daemon/api/monitor/drop_counters.py, or to HARMLESS"


def test_the_table_names_no_counter_that_is_gone(counters):
    names = {*counters, *COUNTED_ELSEWHERE}
    assert [one for one in " ".join(HARMLESS).split() if one not in {*names, "flow_*"}] == []
    for one in " ".join(each.patterns for each in SHOWN).split():
        assert any(fnmatchcase(name, one) or fnmatchcase(one.replace("*_", "messaging_", 1), name) for name in names), (
            one
        )


def test_the_search_finds_a_new_counter_however_it_is_written():
    source = """
class Part:
    def take(self, why):
        self._counts["a_dropped"] += 1
        self.counters.add("b_dropped" if why else f"c_dropped_{why.name}")
        self._note("d")
        self._ledger.refuse(peer, "e")
        core.count("drop: f")
    def _note(self, counter):
        self._counts[f"{counter}_refused"] += 1
"""
    found = set(counters_in(source, "x_"))
    assert found == {
        "x_a_dropped",
        "x_b_dropped",
        "x_c_dropped_*",
        "x_d_refused",
        "x_drop_f",
        "quota_refused_e",
    }
    assert not any(map(is_listed, found))


def test_each_remedy_names_settings_that_exist():
    config = load_config(flags={"node.data_dir": "/unused"})
    for each in SHOWN:
        for section, name in re.findall(r"\b(limits|nsq|mqtt|log)\.(\w+)", each.todo):
            assert hasattr(getattr(config, section), name), each.todo
        for name in re.findall(r"queue's (?:own )?(\w+)", each.todo):
            assert hasattr(QueueOptions(), name), each.todo


def findings(readings):
    recent = RecentCounts()
    for minute, counts in enumerate(readings):
        recent.add({CountKey(name): count for name, count in counts.items()}, minute * 60.0)
    return [each.kind for each in drop_findings(recent.rises())]


def test_ordinary_back_pressure_is_a_finding_only_when_it_lasts():
    name = "pubsub_publishes_delayed_full_queue"
    assert findings([{name: count} for count in (0, 500, 900, 900)]) == []
    assert findings([{name: count} for count in (0, 500, 900, 901)]) == ["delays"]


def test_a_fleet_of_devices_that_reconnects_at_once_is_no_finding():
    name = "mqtt_early_filters_dropped"
    assert findings([{name: count} for count in (0, 7_880, 7_880, 7_880)]) == []
    assert findings([{name: count} for count in (0, 1, 2, 3)]) == ["drops"]


def test_one_message_that_expires_in_a_queue_is_a_finding():
    assert findings([{"queue_expired": count} for count in (0, 1)]) == ["drops"]


def test_a_count_that_falls_is_no_drop_and_hides_no_later_one():
    name = "pubsub_messages_dropped_queue_full"
    old = [{name: 100}] * (WINDOW_MINUTES + 2)
    assert findings([*old, {name: 40}]) == []
    assert findings([*old, {name: 40}, {name: 41}]) == ["drops"]


def test_strangers_on_the_public_network_raise_no_finding(counters):
    public = [f"public_{name}" for name in counters if name.startswith("pubsub_")]
    own = re.compile("publishes_|receiving_paused|dropped_buffer_full")  # this node's publishers and subscribers
    assert [name for name in public if shown_as(name) and not own.search(name)] == []


@pytest.fixture
def attention(monkeypatch):
    async def plenty(_path):
        return 10**12

    monkeypatch.setattr(service, "thread_time", lambda: 0.0)
    monkeypatch.setattr(service, "free_bytes", plenty)

    async def read(control):
        return (await service.NodeMonitor(control).view(MonitorQuery())).attention

    return read


async def test_a_burst_between_two_checks_is_shown_with_its_setting_and_then_forgotten(autojump_clock, attention):
    config = load_config(flags={"node.data_dir": "/unused"})
    async with (
        open_nodes(2, limits=Limits(pubsub_publish_per_s=100, pubsub_publish_burst=5)) as (ann, bob),
        open_control(ann, config) as control,
    ):
        ann.queues.of()  # loads their modules: the virtual clock would not wait for the monitor's thread
        control.nursery.start_soon(watch_drops, control)
        await ann.join("chat")
        await bob.join("chat")
        await trio.sleep(3)
        for _ in range(20):
            await ann.publish("chat", b"x")
        await trio.sleep(300)
        [found] = await attention(control)
        assert found.kind == "delays" and "limits.pubsub_publish_per_s" in found.todo
        await trio.sleep(WINDOW_MINUTES * 60)
        assert await attention(control) == ()


async def test_a_drop_of_long_ago_is_not_shown_to_the_first_viewer(autojump_clock, attention):
    async with open_nodes(1) as (ann,), open_control(ann, load_config(flags={"node.data_dir": "/unused"})) as control:
        ann.queues.of()
        control.nursery.start_soon(watch_drops, control)
        control.counts["lagged_notifies"] += 1
        await trio.sleep((WINDOW_MINUTES + 3) * 60)
        assert await attention(control) == ()


async def test_a_full_queue_is_named(autojump_clock, attention):
    async with open_nodes(1) as (ann,), open_control(ann, load_config(flags={"node.data_dir": "/unused"})) as control:
        jobs = await ann.queues.create("jobs", QueueOptions(items_max=1))
        await jobs.publish(b"1")
        with pytest.raises(QueueFullError):
            await jobs.publish(b"2", timeout_s=0)
        [found] = [each for each in await attention(control) if each.kind == "delays"]
        assert "in jobs" in found.text and "items_max" in found.todo


def test_a_reader_that_reads_its_history_again_is_no_finding():
    recent, key = RecentCounts(), CountKey("captures_reads_failed")
    for minute in range(1, 5):
        recent.add({key: minute}, 60 * minute)
    assert len(list(drop_findings(recent.rises()))) == 1
    recent.add({key: 4}, 300)
    assert not list(drop_findings(recent.rises()))


@pytest.mark.parametrize("repair_s", [241, 275, 299])
async def test_the_finding_of_a_failing_reader_ends_within_a_minute_of_the_repair(autojump_clock, repair_s):
    began_s = trio.current_time()

    def counters():
        return {"captures_reads_failed": int(min(trio.current_time() - began_s, repair_s))}

    node = Mock(counters=counters, queue_store=Mock(engine=None))
    control = Mock(node=node, counts={}, nsq=None, mqtt=None, recent_drops=RecentCounts())
    control.refused.return_value = control.log_lines_dropped.return_value = 0
    with trio.move_on_after(repair_s + 60):
        await watch_drops(control)
    rises = read_drops(control, counters())
    assert rises and not list(drop_findings(rises)) and not ends_soon(rises)
