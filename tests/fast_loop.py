"""Spares trio the work that only real time needs. Tasks wake at the same virtual times.

It replaces private parts of the locked version of trio. test_fast_loop.py compares it with the original.
"""

import contextlib
import sys
from heapq import heappush
from math import inf
from unittest.mock import patch

import trio
import trio.testing
from outcome import Value
from trio._core import _run as core

_CONTEXT = core.GLOBAL_RUN_CONTEXT
_SUCCEEDED = trio.lowlevel.Abort.SUCCEEDED
_sleep_until = trio.sleep_until
_running_time = trio.testing.MockClock.current_time
_poll = core.TheIOManager.get_events


class _Alarm:
    """An entry among trio's deadlines that wakes a task without a cancel scope or an exception."""

    __slots__ = ("_registered_deadline", "task")

    def abort(self, _raise_cancel=None):
        self._registered_deadline = inf
        self.task._runner.deadlines._active -= 1
        return _SUCCEEDED

    def _cancel(self, _reason):
        self.abort()
        self.task._runner.reschedule(self.task, Value(None))


async def _cheap_sleep_until(deadline):
    task = _CONTEXT.task
    if not task._runner.clock.current_time() < deadline < inf:
        return await _sleep_until(deadline)
    alarm, deadlines = _Alarm(), task._runner.deadlines
    alarm.task, alarm._registered_deadline = task, deadline
    heappush(deadlines._heap, (deadline, id(alarm), alarm))
    deadlines._active += 1
    await trio.lowlevel.wait_task_rescheduled(alarm.abort)
    if task._cancel_status.effectively_cancelled:
        raise trio.Cancelled._create(source="deadline")


class _DeadlineChange:
    """`CancelScope._might_change_registered_deadline` without a generator."""

    __slots__ = ("scope",)

    def __init__(self, scope):
        self.scope = scope

    def __enter__(self):
        pass

    def __exit__(self, *_error):
        scope = self.scope
        old = scope._registered_deadline
        new = inf if scope._cancel_status is None or scope._cancel_called else scope._deadline
        if old != new:
            scope._registered_deadline, deadlines = new, _CONTEXT.runner.deadlines
            if old != inf:
                deadlines._active -= 1
            if new != inf:
                deadlines.add(new, scope)


def _attach(status):
    if (parent := status._parent) is not None:
        parent._children.add(status)
        if parent.effectively_cancelled or status._scope._cancel_called:
            status.recalculate()


def _now(clock):
    return _running_time(clock) if clock._rate else clock._virtual_base


def _jump(clock):
    if 0 < (seconds := _CONTEXT.runner.deadlines.next_deadline() - _now(clock)) < inf:
        clock._virtual_base += seconds


def _get_events(manager, timeout):
    """Ask the system only if something can have happened. One descriptor is trio's own, for calls from threads."""
    calls = _CONTEXT.runner.entry_queue
    if timeout or calls.queue or calls.idempotent_queue or len(manager._registered) > 1:
        return _poll(manager, timeout)
    return ()


class _Hooks(dict):
    """`Instruments`, with a dictionary's own test of membership."""

    def __init__(self, instruments):
        self.data, self["_all"] = self, {}
        for each in instruments:
            self.add_instrument(each)

    add_instrument, remove_instrument = core.Instruments.add_instrument, core.Instruments.remove_instrument
    call = core.Instruments.call


@contextlib.contextmanager
def fast_loop():
    """For one run of trio on a jumping clock. Enter it before the run, or when its clock starts."""
    if runner := getattr(_CONTEXT, "runner", None):
        runner.instruments = _Hooks(runner.instruments["_all"])
    with (
        patch("trio.sleep_until", _cheap_sleep_until),
        patch("trio._timeouts.sleep_until", _cheap_sleep_until),
        patch.object(core, "Instruments", _Hooks),
        patch.object(core.TheIOManager, "get_events", _poll if sys.platform == "win32" else _get_events),
        patch.object(core.CancelStatus, "__attrs_post_init__", _attach),
        patch.object(core.CancelScope, "_might_change_registered_deadline", lambda scope: _DeadlineChange(scope)),
        patch.multiple(trio.testing.MockClock, current_time=_now, _autojump=_jump),
    ):
        yield
