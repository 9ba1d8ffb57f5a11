"""The delays of the event loop are measured, counted and logged."""

import time
from typing import Any
from unittest.mock import Mock

import pytest
import trio
import trio.lowlevel
import trio.testing

from dep2p.host.counters import Counters
from dep2p.host.loop_watch import BEAT_S, BLOCKED_S, IDLE_BEAT_S, LOGGED_S, WINDOW_S, LoopWatch


def test_the_longest_delay_of_the_last_minute_is_reported() -> None:
    watch = LoopWatch(Counters())
    assert watch.delay_max_ms == 0
    for now_s, delay_s in ((0.0, 0.002), (1.0, 0.05), (2.0, 0.01), (30.0, 0.02), (40.0, 0.001)):
        watch.note(now_s, delay_s)
    assert watch.delay_max_ms == 50
    watch.note(1.5 + WINDOW_S, 0.0)
    assert watch.delay_max_ms == 20
    watch.note(35.0 + WINDOW_S, 0.0)
    assert watch.delay_max_ms == 1
    watch.note(200.0, 0.0)
    assert watch.delay_max_ms == 0


def test_a_blocked_loop_is_counted_each_time_and_logged_once_a_minute(caplog: pytest.LogCaptureFixture) -> None:
    counters = Counters()
    watch = LoopWatch(counters)
    for number in range(100):
        watch.note(number, BLOCKED_S / 2)
        watch.note(number, BLOCKED_S)
        watch.note(number, LOGGED_S)
    assert counters["loop_blocked"] == 200
    assert counters["loop_blocked_ms"] == 100 * 600
    assert [record.levelname for record in caplog.records] == ["WARNING"] * 2
    assert "blocked for 500 ms" in caplog.text


@pytest.mark.parametrize("stir", ["block", "work"])
async def test_an_idle_node_looks_seldom_until_something_stirs(
    autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch, stir: str
) -> None:
    thread_time, watch = Mock(return_value=0.0), LoopWatch(Counters())
    monkeypatch.setattr("dep2p.host.loop_watch.time", Mock(thread_time=thread_time))
    monkeypatch.setattr(watch, "note", note := Mock())

    async def looks_in(seconds: float) -> int:
        note.reset_mock()
        await trio.sleep(seconds)
        return note.call_count

    async with trio.open_nursery() as nursery:
        nursery.start_soon(watch.run)
        await trio.sleep(10.05)
        assert await looks_in(10) == 10 / IDLE_BEAT_S
        if stir == "block":
            autojump_clock.jump(1.0)
        else:
            thread_time.return_value = 0.2
        await trio.sleep(IDLE_BEAT_S)
        assert await looks_in(2) == pytest.approx(2 / BEAT_S, abs=1)
        nursery.cancel_scope.cancel()


@pytest.mark.real
async def test_a_host_reports_that_its_loop_was_blocked(open_host: Any, eventually: Any) -> None:
    async with open_host() as host:
        await trio.lowlevel.checkpoint()
        await trio.lowlevel.checkpoint()
        time.sleep(0.3)  # noqa: ASYNC251 - the fault that this is about
        await eventually(lambda: host.counters().get("loop_blocked", 0) >= 1)
        assert host.counters()["loop_delay_max_ms"] >= 100
