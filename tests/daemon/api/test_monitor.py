"""The monitor, on nodes in memory under a virtual clock."""

from collections.abc import Callable
from typing import get_args

import httpx
import msgspec
import pytest
import trio
import trio.testing

from dep2p.control.losses import LEDGER_CHANGES
from dep2p.control.monitor import (
    BacklogRow,
    MemberRow,
    MonitorQuery,
    MonitorView,
    NeighbourRow,
    NodeFigures,
    TableName,
)
from dep2p.daemon.api.app import ControlApp
from dep2p.daemon.api.context import Control
from dep2p.daemon.api.monitor import service
from dep2p.daemon.api.monitor.attention import NodeCondition, attention_of
from dep2p.daemon.api.monitor.feeds import SAMPLE_ITEMS, topic_samples
from dep2p.daemon.api.monitor.readings import CountRates, FigureHistory
from dep2p.daemon.api.monitor.service import HISTORY_S, NodeMonitor
from dep2p.node.delivery.types import AWAITS_SUCCESSOR, AWAITS_WORKER, OutboxItem
from dep2p.protocols.delivery.states import DeliveryState
from dep2p.protocols.queues.attendance import DEPLOY_S, PAUSE_MAX_S
from dep2p.protocols.queues.message import NewMessage
from dep2p.protocols.queues.operations.offsets import FindOffsets
from tests.daemon.api.harness import Served
from tests.daemon.api.monitor_setup import reading_costs_nothing, watched

__all__ = ["reading_costs_nothing"]


def client_of(control: Control) -> httpx.AsyncClient:
    return httpx.AsyncClient(transport=httpx.ASGITransport(ControlApp(control)), base_url="http://x")


async def test_each_table_sorts_by_each_of_its_columns(autojump_clock: trio.testing.MockClock) -> None:
    async with watched() as (ann, _, control), client_of(control) as http:
        await ann.queues.create("jobs")
        for name in get_args(TableName):
            query = {"table": name, **({"realm": "test", "subject": "chat"} if name == "neighbours" else {})}
            table = msgspec.json.decode((await http.get("/v1/monitor", params=query)).content, type=MonitorView).table
            assert table is not None and table.columns
            for column in table.columns:
                assert (await http.get("/v1/monitor", params={**query, "sort": f"-{column.field}"})).is_success


@pytest.mark.parametrize("path", ["/v1/monitor", "/v1/monitor/events"])
async def test_a_wrong_query_names_its_field(path: str, autojump_clock: trio.testing.MockClock) -> None:
    async with watched() as (_, _, control), client_of(control) as http:
        wrong = {
            "table=quues": "table",
            "table=peers&sort=__class__": "sort",
            "limit=201": "limit",
            "table=neighbours": "subject",
        }
        for query, field in wrong.items():
            assert (await http.get(f"{path}?{query}")).json()["field"] == field
        assert not control.subscriptions.by_kind()
        assert (await http.post("/v1/dashboard/logins", json={})).json()["code"] == "D6020"


@pytest.mark.parametrize(("options", "kinds"), [({"ttl_s": 3_600}, []), ({}, ["no_consumer"])])
async def test_a_queue_that_is_read_by_offset_needs_no_consumer_if_its_messages_expire(autojump_clock, options, kinds):
    async with watched() as (ann, _, control):
        await ann.queues.create("readings", options)
        await ann.queues.publish("readings", b"x")
        await ann.queues.ask(FindOffsets(queue="readings"))
        assert [each.kind for each in (await NodeMonitor(control).view(MonitorQuery())).attention] == kinds


async def test_a_capture_needs_no_consumer_during_a_commit(autojump_clock, monkeypatch):
    async with watched() as (ann, _, control):
        await ann.queues.of().create("readings", {"capture": "sensors.>"})
        registry = ann.queue_store.engine.registry
        monkeypatch.setattr(registry, "publish", lambda *_: None)
        (queue,) = registry.capturing
        queue.publish([NewMessage(b"uncommitted")], lambda _: None, wall_us=1)
        view = await NodeMonitor(control).view(MonitorQuery())
        assert (queue.items, view.figures.waiting, view.attention) == (1, 0, ())


async def test_many_queues_are_filtered_sorted_and_paged_by_the_daemon(autojump_clock: trio.testing.MockClock) -> None:
    async with watched() as (ann, _, control):
        for number in range(600):
            await ann.queues.create(f"q{number:03}")
        await ann.queues.publish_many("q300", [b"x"] * 7)
        monitor = NodeMonitor(control)
        view = await monitor.view(MonitorQuery(table="queues"))
        assert view.table and (view.table.total, len(view.table.rows), view.table.rows[0].key) == (600, 50, "/q300")
        assert (view.figures.waiting, [each.kind for each in view.attention]) == (7, ["no_consumer"])
        table = (
            await monitor.view(MonitorQuery(table="queues", filter="Q30 idle", sort="-name", offset=99, limit=7))
        ).table
        assert table and (table.matching, table.offset, [row.key for row in table.rows]) == (9, 7, ["/q302", "/q301"])


@pytest.mark.parametrize(("rows", "cost_s"), [(0, 0.1), (256, 0.0125)], ids=["short", "long"])
async def test_rows_that_were_dear_are_not_read_again_soon(
    rows: int, cost_s: float, monkeypatch: pytest.MonkeyPatch, autojump_clock: trio.testing.MockClock
) -> None:
    steps = iter(range(10**6))
    clock: Callable[[], float] = lambda: next(steps) * cost_s  # noqa: E731
    monkeypatch.setattr(service, "thread_time", clock)
    async with watched() as (ann, _, control):
        for number in range(rows):
            await ann.queues.create(f"old{number}")
        monitor, seen = NodeMonitor(control), list[int]()
        for number in range(3):
            table = (await monitor.view(MonitorQuery(table="queues"))).table
            assert table is not None
            seen.append(table.total - rows)
            await ann.queues.create(f"q{number}")
            await trio.sleep(7)
        assert seen == [0, 0, 2]


async def test_rates_and_history_follow_a_topic_until_no_viewer_is_left(autojump_clock: trio.testing.MockClock) -> None:
    async with watched() as (ann, bob, control):
        await ann.join("chat")
        await trio.sleep(3)
        monitor, query = (
            NodeMonitor(control),
            MonitorQuery(table="neighbours", realm="test", subject="chat", history=True),
        )
        await bob.join("chat")
        await monitor.view(query)
        for _ in range(200):
            await bob.publish("chat", b"x")
            await trio.sleep(0.05)
        view = await monitor.view(query)
        assert view.figures.in_per_s == pytest.approx(20, abs=1)
        assert view.history["in_per_s"][-1] == pytest.approx(20, abs=1)
        assert view.table and isinstance(row := view.table.rows[0], NeighbourRow)
        assert (row.peer, row.link, row.first) == (bob.peer_id, "mesh", 200)
        await trio.sleep(HISTORY_S + 5)
        assert not monitor.is_running


async def test_regular_checks_get_rates_without_keeping_the_monitor_busy(autojump_clock) -> None:
    async with watched() as (_, _, control):
        monitor = NodeMonitor(control)
        await monitor.view(MonitorQuery())
        await trio.sleep(10)
        assert not monitor.is_running
        await trio.sleep(90)
        assert (await monitor.view(MonitorQuery())).figures.in_per_s == 0


async def test_a_sample_is_bounded_counts_the_rest_and_is_no_reader(autojump_clock: trio.testing.MockClock) -> None:
    async with watched() as (ann, bob, _):
        async with topic_samples(ann, "chat", None, public=False) as next_sample:
            await trio.sleep(3)
            for number in range(100):
                await bob.publish("chat", bytes([number]) * 2_000)
            await trio.sleep(1)
            sample = await next_sample()
            assert (len(sample.messages), sample.skipped) == (SAMPLE_ITEMS, 100 - SAMPLE_ITEMS)
            assert (sample.messages[-1].data, sample.messages[-1].size_bytes) == (bytes([99]) * 1_024, 2_000)
            assert ann.topics()[0].subscriptions == 0
        assert not ann.topics()


def test_a_rate_is_unknown_at_first_and_after_its_count_began_anew() -> None:
    rates = CountRates()
    readings = [(10, 0.0), (30, 2.0), (999, 2.1), (5, 4.0), (7, 6.0), (900, 600.0)]
    for (count, now), rate in zip(readings, [None, 10, 10, None, 1, None], strict=True):
        rates.begin_round(now)
        assert rates.per_s("a", count, now) == rate
    rates.begin_round(700.0)
    assert not len(rates)


def test_a_history_is_bounded_and_begins_anew_when_the_clock_is_set_back() -> None:
    history = FigureHistory(["dead"], 2)
    for time_s, figures in ((1, NodeFigures()), (2, None), (3, NodeFigures(dead=4))):
        history.add(time_s, figures)
    assert history.series() == {"time_s": (2, 3), "dead": (None, 4)}
    history.add(1, None)
    assert history.series()["time_s"] == (1,)


def member(state: str, path: str = "") -> MemberRow:
    return MemberRow(
        key="",
        peer="12D3",
        peer_name="",
        realm="team",
        state=state,
        path=path,
        rtt_ms=None,
        last_seen_s=None,
        services="",
        fields="",
    )


@pytest.mark.parametrize(
    ("condition", "found"),
    [
        (NodeCondition(members=[member("up", "relayed"), member("left")]), ""),
        (
            NodeCondition(members=[member("up", "limited relay"), member("down")]),
            "warn members_down, warn limited_relay",
        ),
        (NodeCondition(members=[member("left")]), "warn cut_off"),
        (NodeCondition(losses=["damaged"], dropped_messages=["expired"]), "fail data_loss, warn drops"),
        (NodeCondition(members=[msgspec.structs.replace(member("down"), is_intermittent=True)]), ""),
        (NodeCondition(members=[member("down")], problems=["x"]), "fail cut_off, warn problem"),
        (
            NodeCondition(state="draining", store_faults=[("queue", "full", False)], free_bytes=0),
            "fail draining, fail store, fail disk",
        ),
        (NodeCondition(free_bytes=10**8, loop_delay_ms=2_000), "warn disk, warn loop_blocked"),
        (NodeCondition(figures=NodeFigures(failed=1)), "warn failed"),
        (
            NodeCondition(queues=[BacklogRow(key="", name="q", realm="", state="paused", waiting=1, dead=1)]),
            "warn dead_letters, warn paused",
        ),
    ],
)
def test_each_state_that_needs_attention_is_named_the_worst_first(condition: NodeCondition, found: str) -> None:
    assert ", ".join(f"{each.level} {each.kind}" for each in attention_of(condition)) == found


def test_a_removed_node_is_told_to_leave_the_realm_instead_of_checking_its_network() -> None:
    down = member("down")
    [finding] = attention_of(NodeCondition(members=[down], removed_from=[down.realm]))
    assert (finding.level, finding.kind) == ("fail", "cut_off")
    assert "removed this node" in finding.text
    assert f"`dep2p realm leave {down.realm}`" in finding.todo


def test_a_member_with_several_late_readers_is_named_once_and_this_node_as_such():
    def oldest(peer, age_s, backlog):
        return OutboxItem("", peer, "jobs", "", DeliveryState.SENDING, 1, 1, age_s, "", backlog=backlog)

    readers = [oldest("own", 360, 2), oldest("12D3", 420, 1), oldest("own", 600, 3), oldest("own", 5, 7)]
    [finding] = attention_of(NodeCondition(peer="own", members=[member("up")], readers=readers))
    assert (
        finding.text
        == "Reliable messages will soon expire while waiting for this node (5 for 10 min), …12D3 (1 for 7 min)"
    )
    assert "restart a program that hangs" in finding.todo


@pytest.mark.parametrize(("reason", "advice"), [(AWAITS_WORKER, "another member"), (AWAITS_SUCCESSOR, "successor")])
def test_nobody_is_told_to_start_a_member_that_was_removed(reason, advice):
    waiting = OutboxItem(
        "", "12D3", "jobs", "jobs", DeliveryState.SENDING, 1, 1, 480, reason.text, backlog=2, code=reason.code
    )
    [finding] = attention_of(NodeCondition(peer="own", readers=[waiting]))
    assert finding.text.endswith("…12D3 (2 for 8 min)") and "Start these members" not in finding.todo
    assert advice in finding.todo and "`dep2p outbox drop --peer 12D3`" in finding.todo


async def test_messages_that_wait_for_a_hung_handler_of_their_own_node_name_this_node(autojump_clock):
    async with watched() as (ann, _, control):

        @ann.on_message("jobs")
        async def hang(_message):
            await trio.sleep_forever()

        await trio.sleep(5)
        await ann.publish_reliably("jobs", b"x", ttl_s=480)
        await trio.sleep(400)
        view = await NodeMonitor(control).view(MonitorQuery())
        assert any("while waiting for this node (1 for " in each.text for each in view.attention), view.attention


def test_an_observer_sees_neither_log_nor_settings_nor_payloads_and_makes_no_login(served: Served) -> None:
    secret = served.http.post("/v1/tokens", json={"name": "wall", "rights": ["observe"]}).json()["secret"]
    served.http.headers["authorization"] = f"Bearer {secret}"
    for path in ("?table=log", "/events?table=settings", "/topics/chat/samples"):
        assert served.http.get(f"/v1/monitor{path}").status_code == 403
    assert served.http.post("/v1/dashboard/logins", json={"read_only": True}).status_code == 403


async def ignore(_message):
    await trio.lowlevel.checkpoint()


@pytest.mark.parametrize("kind", ["plain", "retained", "reliable", "sent"])
async def test_three_messages_a_second_show_as_three(autojump_clock, kind):
    async def send(author, reader):
        if kind == "sent":
            await author.send(reader.peer_id, "news", b"x", reliable=True)
        elif kind == "reliable":
            await author.publish_reliably(f"to.{reader.peer_id}", b"x")
        else:
            await author.publish(f"to.{reader.peer_id}", b"x", retain=kind == "retained")

    async with watched() as (ann, bob, control):
        for node in (ann, bob):
            node.on_message(f"to.{node.peer_id}")(ignore)
            node.on_notify("news")(ignore)
        monitor = NodeMonitor(control)
        await monitor.view(MonitorQuery())
        await trio.sleep(4)  # its last reading
        for _ in range(60):
            await send(ann, bob)
            await send(bob, ann)
            await trio.sleep(1 / 3)
        figures = (await monitor.view(MonitorQuery())).figures
        assert (figures.in_per_s, figures.out_per_s) == pytest.approx((3, 3), abs=0.3)


async def test_the_retries_of_waiting_publishes_are_not_shown_as_refused_messages(autojump_clock):
    async with watched() as (ann, _, control), trio.open_nursery() as nursery:
        await ann.queues.create("jobs", {"items_max": 1})
        for _ in range(27):
            nursery.start_soon(ann.queues.publish, "jobs", b"x")
        await trio.sleep(2)
        texts = {each.cause: each.text for each in await NodeMonitor(control).findings()}
        assert texts["queue_refused_full"].endswith("queue_refused_full in jobs)")
        nursery.cancel_scope.cancel()


async def test_a_message_that_waits_for_its_program_says_so(autojump_clock):
    async def slow(_message):
        await trio.sleep(20)

    async with watched() as (ann, bob, control):
        bob.on_notify("bill")(slow)
        await ann.send(bob.peer_id, "bill", b"9", reliable=True)
        await trio.sleep(10)
        (row,) = (await NodeMonitor(control).view(MonitorQuery(table="outbox"))).table.rows
        assert (row.state, row.state_label) == ("delivered", "awaits program")


@pytest.mark.parametrize("loss", ["missed_at_restart", "expired_in_seat", "dropped_program_gone"])
async def test_a_late_programs_loss_is_one_warning(autojump_clock, loss):
    async with watched() as (ann, _, control):
        ann.delivery().context.drops.lose(f"messages_{loss}", 3)
        await trio.sleep(5)
        texts = [each.text for each in await NodeMonitor(control).findings()]
        assert texts == [each.text for each in ann.losses.unacknowledged] != []


async def test_pollers_count_as_consumers_until_they_stay_away(autojump_clock):
    async def states():
        table = (await NodeMonitor(control).view(MonitorQuery(table="channels"))).table
        return [(row.state, row.consumers) for row in table.rows]

    async with watched() as (ann, _, control):
        for name in ("mail", "bills"):
            jobs = await ann.queues.create(name)
            await jobs.publish_many([b"x"] * 2)
            poller = jobs.simple_consumer("workers")
            await poller.ack((await poller.receive(1))[0])
        assert [len(each.channel("workers").consumers) for each in ann.queue_store.engine.registry.queues.values()] == [
            1,
            1,
        ]
        await trio.sleep(PAUSE_MAX_S + 60)
        assert await states() == [("no consumer", 0)] * 2


async def test_a_deploy_is_no_warning_and_a_worker_that_stays_away_is_one(autojump_clock):
    async with watched() as (ann, _, control):
        jobs = await ann.queues.create("jobs")
        async with jobs.consumer("workers", ignore):
            await trio.sleep(5)
        await jobs.publish(b"x")
        assert await NodeMonitor(control).findings() == ()
        await trio.sleep(DEPLOY_S + 1)
        assert [each.kind for each in await NodeMonitor(control).findings()] == ["no_consumer"]


async def test_the_stall_of_a_slow_start_is_no_warning_and_a_later_one_is(autojump_clock, monkeypatch):
    async with watched() as (ann, _, control):
        monkeypatch.setattr(ann.host, "counters", lambda: {"loop_delay_max_ms": 1_500})
        await trio.sleep(65)
        assert await NodeMonitor(control).findings() == ()
        await trio.sleep(10)
        assert [each.kind for each in await NodeMonitor(control).findings()] == ["loop_blocked"]


async def test_a_forgotten_removal_is_not_taken_for_lost_messages(autojump_clock):
    async with watched() as (ann, _, control):
        ann.membership().report_loss(LEDGER_CHANGES, "of a restore")
        (finding,) = await NodeMonitor(control).findings()
        assert (finding.todo, finding.table) == ("Then run `dep2p losses --acknowledge`.", "removals")
