"""`python -m tests.simulation --plan FILE` shrinks and shows a pinned plan that fails here."""

import os
import subprocess
import sys
import tomllib
from collections import Counter
from unittest.mock import patch

import pytest
import trio

from bench.network.lab import why_not
from dep2p.daemon.mqtt.lane_reader import LaneReader
from dep2p.daemon.mqtt.site_values import SiteValues
from dep2p.errors import StreamClosedError
from dep2p.node.delivery.absent.backfill import Backfill
from dep2p.node.delivery.log.appender import LogAppender
from dep2p.node.queues.remote.link import QueueLink
from tests.simulation.contract import breaches_of
from tests.simulation.features import featured_plan_of
from tests.simulation.loss_reports import SESSION_BOUND, Report
from tests.simulation.plan import (
    CHANNELS,
    DAY_S,
    FAULTS,
    LARGE_TOPOLOGIES,
    TOPOLOGIES,
    TWISTS,
    Actor,
    Plan,
    Step,
    plan_of,
)
from tests.simulation.plan_files import PINNED, read_plan
from tests.simulation.real import run_on_daemons
from tests.simulation.shrink import shrink
from tests.simulation.simulation_setup import history_of
from tests.simulation.story import story_of
from tests.simulation.virtual import simulate

PINNED_FILES = sorted(PINNED.glob("*.json"))
LONG_FILES = [pytest.param(each, marks=pytest.mark.long) for each in sorted(PINNED.glob("long/*.json"))]


@pytest.mark.pinned
@pytest.mark.parametrize("path", [*PINNED_FILES, *LONG_FILES], ids=lambda path: path.stem)
def test_a_pinned_plan_keeps_the_contract(path):
    history = simulate(read_plan(path))
    breaches = breaches_of(history)
    assert breaches == [], story_of(history.plan, breaches)
    assert any(each.what == "got" for each in history.events)


@pytest.mark.long
@pytest.mark.pinned
@pytest.mark.parametrize("path", sorted(PINNED.glob("unfixed/*.json")), ids=lambda path: path.stem)
def test_an_unfixed_plan_has_only_the_breach_that_it_is_named_after(path):
    breaches = breaches_of(simulate(read_plan(path)))
    assert breaches, "it passes now: move it to pinned/long"
    gravest = [each for each in breaches if each.is_blocking] or breaches
    kinds = {each.kind.partition(":")[0].replace(" ", "-") for each in gravest}
    assert path.stem.startswith("-and-".join(sorted(kinds))), breaches
    pytest.xfail(breaches[0].text)


def test_the_manual_states_the_limit_of_each_unfixed_plan():
    limits = tomllib.loads((PINNED / "unfixed/limits.toml").read_text("utf-8"))
    assert sorted(limits) == sorted(each.stem for each in PINNED.glob("unfixed/*.json"))
    for name, limit in limits.items():
        page = (PINNED.parents[2] / limit["page"]).read_text("utf-8")
        assert limit["words"] in " ".join(page.split()), name


@pytest.mark.long
@pytest.mark.parametrize("topology", LARGE_TOPOLOGIES)
def test_a_large_topology_keeps_the_contract(topology):
    assert breaches_of(simulate(plan_of(2, topologies=[topology]))) == []


@pytest.mark.long_except("mqtt1-leaves")
@pytest.mark.parametrize("topology", ["nat", "leaves"])
@pytest.mark.parametrize("reader", ["program", "capture", "mqtt1"])
def test_a_site_keeps_messages_for_readers_whose_certificates_it_has_seen_expire(topology, reader):
    senders, readers = (Actor("s", "mqtt1", 1, "topic"),), (Actor("r", reader, 2, "topic"),)
    outages = Step(5, "partition", 1, lasts_s=25 * DAY_S + 150), Step(6, "absence", 1, lasts_s=1, amount=25 * DAY_S)
    steps = Step(0, "send", 1, "s"), *outages, Step(8, "send", 1, "s")
    history = simulate(Plan(0, topology, 3, options=("governed",), senders=senders, readers=readers, steps=steps))
    assert [each.message[1] for each in history.events if each.what == "got"] == [1, 2, 3]


@pytest.mark.parametrize(("fault", "order"), [("stuck", ["s2", "s0", "s1"]), ("crash", ["s1", "s2", "s0"])])
def test_a_stuck_handler_keeps_the_order_of_its_sender_and_a_missing_one_is_passed(fault, order):
    senders = Actor("s0", "send", 1, "direct0"), Actor("s1", "send", 1, "direct1"), Actor("s2", "send", 2, "direct1")
    readers = Actor("r0", "listener", 0, "direct0"), Actor("r1", "listener", 0, "direct1")
    steps = (
        Step(0, fault, 0, "r0", 40),
        *(Step(at, "send", each.machine, each.name) for at, each in enumerate(senders, 1)),
    )
    history = simulate(Plan(0, machines=3, hubs=3, senders=senders, readers=readers, steps=steps))
    assert [each.message[0] for each in history.events if each.what == "got"][:3] == order
    assert breaches_of(history) == []


def test_a_leaf_gets_a_value_that_another_leaf_has_set_while_it_was_cut_off():
    senders = Actor("s", "retain", 1, "value"), Actor("device", "mqtt0", 1, "topic")  # a site keeps values
    steps = Step(0, "send", 1, "s"), Step(20, "partition", 1, lasts_s=60), Step(50, "send", 1, "s")
    history = simulate(Plan(0, "leaves", 3, senders=senders, readers=(Actor("r", "watcher", 2, "value"),), steps=steps))
    assert [each.message[1] for each in history.events if each.what == "got"] == [1, 2]
    assert breaches_of(history) == []


@pytest.mark.long_except("mqtt1-1")
@pytest.mark.parametrize(("sender", "wait_s"), [("publish", 4), ("mqtt1", 1)])
def test_a_leaf_waits_only_once_for_a_silent_hub(sender, wait_s):
    senders = (Actor("s", sender, 1, "topic"),)
    readers = Actor("near", "program", 1, "topic"), Actor("far", "program", 2, "topic")
    steps = Step(0, "freeze", 0, lasts_s=40), *(Step(1 + each / 4, "send", 1, "s") for each in range(4))
    history = simulate(Plan(0, "leaves", 3, senders=senders, readers=readers, steps=steps))
    first_s = next(each.at_s for each in history.events if each.what == "tried")
    got_s = [each.at_s for each in history.events if (each.who, each.what) == ("near", "got")]
    assert got_s[3] - first_s < wait_s + 0.5
    assert breaches_of(history) == []


def test_subscribers_agree_with_a_value_whose_message_a_full_disk_has_refused():
    senders = (Actor("s", "mqtt-retain", 1, "value"),)
    readers = tuple(Actor(f"{kind}{at}", kind, at, "value") for at in (1, 2) for kind in ("watcher", "mqtt-watcher"))
    steps = Step(9, "full-disk", 1, lasts_s=40), Step(37, "send", 1, "s", amount=20_000)
    history = simulate(Plan(0, machines=3, hubs=3, senders=senders, readers=readers, steps=steps))
    assert any(each.what == "refused" for each in history.events)
    assert breaches_of(history) == []


@pytest.mark.long_except("False")
@pytest.mark.parametrize("is_known", [False, True])
def test_a_subscriber_hears_once_of_what_expired_at_a_leaf_without_a_hub(is_known):
    senders, readers = (Actor("s", "publish", 1, "topic", ttl_s=10),), (Actor("r", "program", 2, "topic"),)
    steps = (
        *[Step(0, "send", 1, "s")] * is_known,
        Step(5, "partition", 1, lasts_s=120),
        Step(70, "send", 1, "s", count=3),
    )
    history = simulate(Plan(0, "leaves", 3, senders=senders, readers=readers, steps=steps))
    assert sum(each.detail.count for each in history.events if each.what == "gap") == 3


@pytest.mark.long_except("capture-options0", "mqtt1-options1")
@pytest.mark.parametrize("options", [(), ("governed",)])
@pytest.mark.parametrize("reader", ["program", "capture", "mqtt1"])
def test_a_site_that_crashes_remembers_a_reader_that_has_just_joined(reader, options, monkeypatch):
    monkeypatch.setattr("dep2p.node.realm.member_files.SAVE_DELAY_S", 50)  # as with a thousand members
    senders, readers = (Actor("s", "mqtt1", 0, "topic"),), (Actor("r", reader, 1, "topic"),)
    steps = Step(0, "kill", 1, lasts_s=30), Step(1, "kill", 0, lasts_s=1), Step(10, "send", 0, "s")
    history = simulate(Plan(0, hubs=2, options=options, senders=senders, readers=readers, steps=steps))
    assert [each.message[1] for each in history.events if each.what == "got"] == [1, 2]


@pytest.mark.parametrize(("kill_s", "got"), [(0.001, [("s", 1), None]), (1, [("s", 1), ("s", 1)])])
def test_a_watcher_keeps_a_value_through_a_crash_only_if_it_was_committed(kill_s, got):
    steps = Step(0, "send", 0, "s"), Step(kill_s, "kill", 0, lasts_s=3)
    history = history_of(Actor("s", "retain", 0, "value"), [Actor("r", "watcher", 0, "value")], *steps, machines=1)
    assert [each.message for each in history.events if each.what == "got"] == got


def test_a_queue_batch_that_grows_after_a_failed_write_shares_no_numbers_with_the_next(monkeypatch):
    refused = []

    def refuse_once(link, frame, put=QueueLink.put):
        if b"s 1 " in frame and not refused:
            refused.append(frame)
            raise StreamClosedError("the link has just ended")
        put(link, frame)

    monkeypatch.setattr(QueueLink, "put", refuse_once)
    sender, worker = Actor("s", "put", 0, "queue", 1, is_concurrent=True), Actor("r", "worker", 1, "queue", 1)
    history = history_of(sender, [worker], Step(0, "send", 0, "s"), Step(0.02, "send", 0, "s", count=5))
    assert refused
    assert [each.message[1] for each in history.events if each.what == "got"] == list(range(1, 8))


def test_a_busy_client_appends_whole_windows():
    senders, readers = (Actor("s", "mqtt1", 0, "topic"),), (Actor("r", "capture", 1, "topic"),)
    with patch.object(LogAppender, "_store", autospec=True, side_effect=LogAppender._store) as store:
        history = simulate(
            Plan(0, hubs=2, senders=senders, readers=readers, steps=(Step(0, "send", 0, "s", count=200),))
        )
    assert [each.message[1] for each in history.events if each.what == "got"] == list(range(1, 202))
    assert store.call_count < 100


def test_the_pinned_plans_have_every_topology_fault_sender_and_reader():
    kinds = {kind for sides in CHANNELS.values() for side in sides for kind in side}
    assert {*TOPOLOGIES, *FAULTS, *TWISTS, *kinds} - {
        each for path in PINNED_FILES for each in read_plan(path).features
    } == set()


@pytest.mark.long
@pytest.mark.real
def test_a_new_process_with_another_hash_seed_prints_the_same_digest():
    command = [sys.executable, "-m", "tests.simulation", "--seed", "3"]
    output = subprocess.check_output(command, env=os.environ | {"PYTHONHASHSEED": "7"}, text=True)
    assert output.split()[-1] == simulate(featured_plan_of(3)).digest()


@pytest.mark.parametrize(
    ("sender", "reader", "channel"),
    [
        ("publish", "program", "topic"),
        ("send", "listener", "direct"),
        ("put", "worker", "queue"),
        ("outbox", "worker", "queue"),
    ],
)
def test_concurrent_calls_of_one_program_keep_their_order(sender, reader, channel):
    senders, readers = (Actor("s", sender, 0, channel, 1, is_concurrent=True),), (Actor("r", reader, 1, channel, 1),)
    steps = Step(0, "send", 0, "s"), Step(1, "send", 0, "s", count=60)
    history = simulate(Plan(0, hubs=2, senders=senders, readers=readers, steps=steps))
    assert [each.message[1] for each in history.events if each.what == "got"] == list(range(1, 63))


@pytest.mark.parametrize("fault", ["kill", "stop"])
def test_an_exclusive_worker_goes_on_after_its_daemon_restarts(fault):
    senders, readers = (Actor("s", "put", 0, "queue"),), (Actor("r", "worker", 1, "queue"),)
    steps = Step(0, fault, 1, lasts_s=1), Step(3, "send", 0, "s")
    history = simulate(Plan(0, hubs=2, senders=senders, readers=readers, steps=steps))
    assert [each.message[1] for each in history.events if each.what == "got"] == [1, 2]


@pytest.mark.long_except("mqtt1")
@pytest.mark.parametrize("kind", ["mqtt1", "publish"])
def test_a_full_sessions_drop_fails_the_receipt_and_is_remembered_after_a_kill(kind):
    steps = Step(0, "crash", 0, "r", 10), Step(1, "send", 0, "s", count=4, amount=900_000), Step(5, "kill", 0)
    sender, reader = Actor("s", kind, 0, "topic"), Actor("r", "mqtt1", 0, "topic")
    history = history_of(sender, [reader], *steps, machines=1, options=("small-limits",))
    assert [each.detail[Report(SESSION_BOUND)] for each in history.events if each.what == "losses"] == [1]


@pytest.mark.long_except("1-fault1")
@pytest.mark.parametrize(
    ("machine", "fault"),
    [(0, Step(0, "stuck", 0, "a", 150)), (1, Step(0, "stuck", 1, "a", 150)), (1, Step(0.5, "power-cut", 1, "", 150))],
)
def test_a_late_worker_takes_over_the_backlog_of_one_that_fails(machine, fault):
    workers = Actor("a", "shared", machine, "topic"), Actor("b", "shared", 0, "topic")
    steps = Step(0, "late", 0, "b", 5), fault, Step(1, "send", 0, "s", count=600 if machine else 60)
    history_of(Actor("s", "mqtt1", 0, "topic"), workers, *steps)


@pytest.mark.parametrize("kind", ["publish", "mqtt1"])
def test_an_author_that_was_killed_still_moves_the_jobs_of_a_lost_site(kind):
    workers = Actor("a", "shared", 1, "topic"), Actor("b", "shared", 2, "topic")
    sending = Step(0, "late", 2, "b", 9), Step(0, "stuck", 1, "a", 150), Step(1, "send", 0, "s", count=20)
    faults = Step(4, "power-cut", 1, "", 150), Step(5, "kill", 0)
    history = history_of(Actor("s", kind, 0, "topic"), workers, *sending, *faults, machines=3, hubs=3)
    moved = [each for each in history.events if (each.who, each.what) == ("b", "got") and each.at_s < 100]
    assert len(moved) >= 19  # the stuck worker may have taken one


def test_a_retired_sites_device_goes_offline_although_the_other_site_has_restarted():
    device, watcher = Actor("s", "mqtt-device", 1, "status"), Actor("r", "mqtt-watcher", 0, "status")
    steps = Step(2, "kill", 0, "", 8), Step(4, "retire", 1, "", 15)
    history_of(device, [watcher], *steps, hubs=1, options=("governed",))


LEAVES = {"topology": "leaves", "machines": 3, "hubs": 1}


@pytest.mark.parametrize("kind", ["mqtt1", "publish"])
def test_a_subscriber_is_not_skipped_while_its_daemon_stops(kind):
    steps = Step(0, "stop", 1, lasts_s=1), *(Step(at_s, "send", 0, "s") for at_s in (0.003, 0.01, 0.05))
    history = history_of(Actor("s", kind, 0, "topic"), [Actor("r", "program", 1, "topic")], *steps)
    assert sum(each.what == "got" for each in history.events) == 4


def test_a_restarted_hub_tells_its_leaves_to_expect_its_program():
    steps = Step(0, "kill", 0, lasts_s=30), Step(5, "send", 1, "s"), Step(29, "stop", 1, lasts_s=1)
    history_of(Actor("s", "mqtt1", 1, "topic"), [Actor("r", "program", 0, "topic")], *steps, **LEAVES)


def test_a_leaf_gives_up_on_a_removed_reader_that_it_has_never_met():
    steps = Step(0, "kill", 2, lasts_s=9), Step(1, "send", 1, "s"), Step(2, "removal", 2), Step(60, "send", 1, "s")
    sender, reader = Actor("s", "mqtt1", 1, "topic"), Actor("r", "program", 2, "topic")
    history = history_of(sender, [reader], *steps, **LEAVES, options=("governed",))
    assert any("was removed" in str(each.detail) for each in history.events if each.what == "losses")


def test_the_loss_of_an_authors_first_message_is_a_gap_in_the_history():
    readers = Actor("c", "capture", 1, "topic"), Actor("r", "durable", 1, "topic")
    history_of(
        Actor("s", "publish", 0, "topic", ttl_s=1), readers, Step(0, "kill", 1, lasts_s=4), Step(1, "send", 0, "s")
    )


def test_a_will_does_not_overtake_its_clients_last_status():
    steps = Step(0, "send", 1, "s", count=5), Step(0.043, "stop", 1, lasts_s=2), Step(1, "unplug", 1, "s")
    history_of(Actor("s", "mqtt-device", 1, "status"), [], *steps, **LEAVES, latency_s=0.02)


def test_a_session_that_was_away_gets_the_status_that_has_replaced_a_will():
    steps = Step(0, "crash", 0, "r", 15), Step(6, "crash", 0, "s", 3)
    history_of(Actor("s", "mqtt-device", 0, "status"), [Actor("r", "mqtt-watcher", 0, "status")], *steps, machines=1)


def test_the_operator_waits_for_a_reader_that_is_slow_to_reconnect():
    history_of(
        Actor("s", "publish", 0, "topic"), [Actor("r", "shared", 0, "topic")], Step(0, "stop", 0, "", 8), machines=1
    )


def values_seen(history):
    return [each.message and each.message[1] for each in history.events if each.what == "got"]


@pytest.mark.parametrize("expected", [[1, 2], [1, 2, None]])
def test_a_session_gets_the_value_that_was_set_while_its_daemon_stopped_once(expected):
    sends = Step(0, "send", 1, "s", count=len(expected) - 1), Step(5, "send", 1, "s")
    stops = Step(5.05, "stop", 1, lasts_s=1), Step(20, "stop", 1, lasts_s=1), Step(30, "stop", 2, lasts_s=1)
    sender, reader = Actor("s", "retain", 1, "value"), Actor("r", "mqtt-watcher", 1, "value")
    assert values_seen(history_of(sender, [reader], *sends, *stops, **LEAVES, latency_s=0.1)) == expected


@pytest.mark.parametrize("fault", ["stop", "kill"])
def test_a_session_gets_a_missed_value_although_its_site_restarts_after_fetching_it(fault, monkeypatch):
    def start_closed_once(self, start=SiteValues.start):
        start(self)
        if self._values.current(">") and not closed:
            closed.append(self)
            self.close()

    closed = []
    monkeypatch.setattr(SiteValues, "start", start_closed_once)
    steps = Step(0, "send", 0, "s"), Step(5, "stop", 1, "", 20), Step(7, "send", 0, "s"), Step(40, fault, 1, "", 1)
    history = history_of(Actor("s", "retain", 0, "value"), [Actor("r", "mqtt-watcher", 1, "value")], *steps)
    assert values_seen(history) == [1, 2]
    assert closed[0]._for_next_broker


@pytest.mark.long_except("1-2")
@pytest.mark.parametrize(("author", "site"), [(1, 0), (1, 2), (0, 0)])
def test_a_session_gets_the_value_whose_message_was_lost_with_its_sites_disk(author, site):
    steps = Step(0, "crash", site, "r", 20), Step(1, "send", author, "s")
    steps += Step(5, "snapshot", site, "", 10), Step(6, "send", author, "s"), Step(50, "crash", author, "s", 1)
    readers = Actor("r", "mqtt-watcher", site, "value"), Actor("keeper", "mqtt-watcher", 1, "other")
    assert values_seen(history_of(Actor("s", "mqtt-retain", author, "value"), readers, *steps, **LEAVES)) == [1, 2]


@pytest.mark.parametrize("site", [0, 2])
def test_a_value_does_not_overtake_the_messages_that_wait_in_its_authors_log(site, monkeypatch):
    async def take_late(self, arrivals, take=LaneReader.take):
        await trio.sleep_until(70)
        await take(self, arrivals)

    monkeypatch.setattr(LaneReader, "take", take_late)
    steps = Step(0, "stop", site, "", 5), Step(1, "send", 1, "s", count=2), Step(60, "crash", 1, "s", 1)
    sender, reader = Actor("s", "mqtt-retain", 1, "value"), Actor("r", "mqtt-watcher", site, "value")
    assert values_seen(history_of(sender, [reader], *steps, **LEAVES)) == [1, 2]


def test_the_value_that_won_comes_last_although_the_site_stops():
    senders = Actor("loser", "mqtt-retain", 0, "value"), Actor("winner", "mqtt-retain", 1, "value")
    steps = Step(0, "partition", 1, "", 3), Step(1, "send", 0, "loser"), Step(2, "send", 1, "winner")
    readers = (Actor("r", "mqtt-watcher", 1, "value"),)
    history = simulate(Plan(0, hubs=2, senders=senders, readers=readers, steps=(*steps, Step(15, "stop", 1, "", 1))))
    assert [each.message[0] for each in history.events if each.what == "got"] == ["winner", "loser", "winner"]


def test_a_gap_waits_for_a_program_that_returns_after_its_daemon():
    steps = Step(0, "kill", 1, lasts_s=40), Step(15, "send", 0, "s", count=45)
    history = history_of(
        Actor("s", "mqtt1", 0, "topic"), [Actor("r", "program", 1, "topic")], *steps, options=("small-limits",)
    )
    assert [each.detail.count for each in history.events if each.what == "gap"] == [5]


def test_a_status_does_not_overtake_those_from_before_a_restart():
    steps = Step(0, "one-way", 3, lasts_s=40), Step(6, "send", 2, "s", count=2), Step(15, "kill", 2, lasts_s=1)
    history_of(
        Actor("s", "mqtt-device", 2, "status"), [Actor("r", "mqtt-watcher", 3, "status")], *steps, machines=4, hubs=4
    )


@pytest.mark.long
def test_three_copies_are_equal_after_outages_a_restore_and_wrong_clocks():
    readers = (
        *(Actor(f"c{number}", "capture", number, "topic") for number in range(3)),
        Actor("r", "durable", 3, "topic"),
    )
    faults = [Step(0, "clock", 2, "", 50, amount=200), Step(3, "kill", 0, "", 15), Step(8, "partition", 1, "", 30)]
    faults += [Step(22, "snapshot", 2, "", 8), Step(33, "clock", 3, "", 10, amount=-3_600), Step(35, "kill", 3)]
    steps = sorted([*faults, *(Step(at_s, "send", 3, "s") for at_s in range(0, 50, 2))], key=lambda each: each.at_s)
    history = history_of(Actor("s", "publish", 3, "topic", ttl_s=5), readers, *steps, machines=4, hubs=4)
    got = Counter(each.who for each in history.events if each.what == "got")
    assert min(got[f"c{number}"] for number in range(3)) >= 26
    # The reader gets a gap instead of what has expired while it was down.
    assert got["r"] >= 19 and any((each.who, each.what) == ("r", "gap") for each in history.events)


def test_a_session_gets_a_leafs_publish_once_if_another_link_repeats_it_after_a_restart():
    readers = Actor("r", "mqtt2", 0, "topic"), Actor("p", "program", 0, "topic"), Actor("q", "program", 2, "topic")
    steps = Step(0, "stuck", 0, "p", 60), Step(1, "send", 1, "s", count=5), Step(8, "kill", 0, lasts_s=1)
    history = history_of(Actor("s", "publish", 1, "topic"), readers, *steps, **LEAVES)
    assert sum((each.who, each.what) == ("r", "got") for each in history.events) == 6


def test_a_leafs_first_message_of_qos_0_does_not_wait_for_a_dead_uplink():
    steps = Step(0, "uplink", 0, lasts_s=15), Step(0.1, "send", 1, "s")
    history_of(Actor("s", "mqtt0", 1, "topic"), [Actor("r", "program", 1, "topic")], *steps, **LEAVES, latency_s=0.1)


@pytest.mark.parametrize("shape", [{}, LEAVES], ids=["neighbour", "leaf"])
def test_a_program_has_its_minute_after_a_reboot_that_its_publisher_has_not_noticed(shape):
    steps = Step(0, "send", 1, "s"), Step(5, "power-cut", 0, lasts_s=1)
    sender, reader = Actor("s", "mqtt1", 1, "topic"), Actor("r", "program", 0, "topic")
    history = history_of(sender, [reader], *steps, Step(5.2, "crash", 0, "r", 30), Step(20, "send", 1, "s"), **shape)
    assert [each.message[1] for each in history.events if each.what == "got"] == [1, 2, 3]


def test_a_durable_name_sees_no_gap_when_a_sites_clients_overtake_its_programs():
    senders = Actor("client", "mqtt1", 0, "topic"), Actor("program", "publish", 0, "topic")
    readers = Actor("copy", "capture", 1, "topic"), Actor("r", "durable", 1, "topic")
    sends = [Step(at, "send", 0, senders[at % 2].name, count=5, amount=20_000) for at in range(1, 9)]
    steps = Step(0, "send", 0, "program"), Step(0.5, "partition", 0, lasts_s=40), *sends
    history = simulate(Plan(0, hubs=2, senders=senders, readers=readers, steps=steps))
    assert [each for each in history.events if each.what == "gap"] == []
    assert breaches_of(history) == []


@pytest.mark.parametrize("kind", ["publish", "mqtt1"])
def test_a_reader_that_a_slow_hub_has_just_named_gets_the_earlier_messages_first(kind, monkeypatch):
    async def slowly(*arguments, copy_page=Backfill._copy_page):
        await trio.sleep(9)
        return await copy_page(*arguments)

    monkeypatch.setattr(Backfill, "_copy_page", slowly)
    steps = Step(0, "freeze", 0, lasts_s=6), Step(1, "send", 1, "s"), Step(7, "send", 1, "s")
    history = history_of(Actor("s", kind, 1, "topic"), [Actor("r", "program", 2, "topic")], *steps, **LEAVES)
    assert [each.message[1] for each in history.events if each.what == "got"] == [1, 2, 3]


@pytest.mark.parametrize("kind", ["mqtt-device", "mqtt-retain"])
def test_a_session_gets_the_last_status_from_a_site_that_was_removed_before_it_could_send_it(kind):
    steps = Step(0, "partition", 2, lasts_s=60), Step(1, "send", 1, "s", count=2), Step(20, "removal", 1)
    device, watcher = Actor("s", kind, 1, "status"), Actor("r", "mqtt-watcher", 2, "status")
    history_of(
        device,
        [watcher, Actor("keeper", "mqtt-watcher", 0, "status")],
        *steps,
        machines=3,
        hubs=3,
        options=("governed",),
    )


def test_shrinking_keeps_only_the_steps_that_matter():
    plan = plan_of(1)
    needed = {plan.steps[1], plan.steps[-2]}
    assert set(shrink(plan, lambda each: needed <= set(each.steps), 100).steps) == needed


@pytest.mark.long
@pytest.mark.real
@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    "fault", [Step(0.03, "kill", 1), Step(0.03, "partition", 1, "", 40)], ids=lambda step: step.kind
)
async def test_real_daemons_keep_the_contract_through_a_fault(tmp_path, fault):
    if fault.kind == "partition" and (reason := why_not()):
        pytest.skip(reason)
    senders = (
        Actor("s0", "mqtt2", 0, "topic0"),
        Actor("s1", "send", 0, "direct1", 1),
        Actor("s2", "publish", 0, "topic2"),
    )
    readers = (
        Actor("r0", "mqtt2", 1, "topic0"),
        Actor("r1", "listener", 1, "direct1", 1),
        Actor("r2", "capture", 1, "topic2"),
    )
    before, during = ([Step(at_s, "send", 0, each.name, count=20) for each in senders] for at_s in (0.0, 0.2))
    plan = Plan(0, hubs=2, senders=senders, readers=readers, steps=(*before, fault, *during))
    history = await run_on_daemons(plan, tmp_path)
    assert breaches_of(history) == []
    assert len({each.message for each in history.events if each.what == "got"}) == 3 * 41


def test_a_misspelt_step_fails_the_run():
    with pytest.RaisesGroup(pytest.RaisesExc(ValueError, match="'kil'"), flatten_subgroups=True):
        simulate(Plan(1, steps=(Step(1, "kil", 1),)))
