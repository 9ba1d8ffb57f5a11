"""The rules on restarts, for what is published while a subscriber is stopped. contract.py has its backlog. Pure.

A service has run for a minute. It gets everything if it is back within five minutes, and otherwise a gap. So does a
group's only worker. A shorter run has a minute, as has a process while another of its name reads. scripts.py has the
rule for scripts.
"""

import math
from typing import NamedTuple

from tests.simulation.days import subscription_of
from tests.simulation.paths import NEWS_S

RETURN_S, DEPLOY_S = 60, 300
_RELIABLE = ("publish", "mqtt1", "mqtt2")
_PROGRAM_STEPS = ("deploy", "crash", "script", "stuck", "late")


def long_deploy(draft):
    """A service or a group's only worker is stopped for minutes, during which its machine may reboot."""
    rng, pause_s = draft.rng, draft.rng.choice([90, 240, 240, 340])
    if rng.random() < 0.3:
        sender = draft.publisher(*draft.machines(1))
        reader = draft.reader("group", *draft.machines(1), sender)
    else:
        sender, reader = subscription_of(draft)
    at_s = rng.uniform(150, 180)
    draft.step(at_s, rng.choice(["deploy", "crash"]), reader, pause_s)
    draft.send(sender, *(at_s + each for each in range(-10, pause_s + 20, 25)), count=1)
    if pause_s < DEPLOY_S and rng.random() < 0.4:
        draft.step(at_s + rng.uniform(1, pause_s - 30), "stop", reader.machine, 15)


class Pause(NamedTuple):
    """The time between two processes of a reader."""

    left_s: float
    back_s: float
    is_service: bool


def pauses_of(events):
    """Yield the pauses in one reader's events."""
    began_s, left_s = None, math.inf
    for event in events:
        if event.what in ("unsubscribed", "interrupted"):
            left_s = min(left_s, event.at_s)
        elif event.what in ("subscribed", "resumed"):
            if event.what == "subscribed" and began_s is not None and left_s < math.inf:
                yield Pause(left_s, event.at_s, left_s - began_s > RETURN_S + 1)
            began_s, left_s = event.at_s, math.inf


def restart_breaches(history):
    """Yield the messages that a pause has cost, unless another fault may be the cause."""
    plan = history.plan
    if plan.old_machines or plan.bounds or "small-limits" in plan.options:
        return
    for reader in plan.lasting_readers:
        rivals = [each for each in plan.readers if each != reader and each.competes_with(reader)]
        if reader.kind in ("program", "group") and not (rivals or reader.is_retained or reader.has_lower_limit):
            yield from _breaches_of(history, reader)


def _breaches_of(history, reader):
    events = [each for each in history.events if each.who == reader.name]
    got = {each.message for each in events if each.what == "got"}
    has_twin = any(each.script_name == reader.script_name for each in history.plan.neighbours_of(reader))
    for pause in pauses_of(events):
        if not _is_calm(history, reader, pause):
            continue
        missed = [each for each in _published_in(history, reader, pause) if each not in got]
        allowed_s = DEPLOY_S if reader.kind == "group" or (pause.is_service and not has_twin) else RETURN_S
        text = f"{reader.name} was stopped from {pause.left_s:.1f} s to {pause.back_s:.1f} s, and lacks {missed}"
        if missed and pause.back_s - pause.left_s < allowed_s - 1:
            yield f"missed in a restart: {reader.kind}", text, missed[0]
        elif missed and pause.is_service and not reader.is_raising and reader.concurrency == 1:
            if not any(each.what == "gap" and each.at_s >= pause.back_s for each in events):
                yield f"restart without a gap: {reader.kind}", text, missed[0]


def _is_calm(history, reader, pause):
    """Whether nothing but programs, and a clean reboot of the reader's machine, came near the pause."""
    near = (each.step for each in history.faults if each.ended_s > pause.left_s - RETURN_S)
    return all(each.kind in _PROGRAM_STEPS or (each.kind, each.machine) == ("stop", reader.machine) for each in near)


def _published_in(history, reader, pause):
    """Yield the reliable messages that were accepted for a reader's channel in its pause, and outlive that."""
    for event in history.events:
        if event.what == "accepted" and pause.left_s + NEWS_S < event.at_s < pause.back_s - NEWS_S:
            sender = history.plan.actors[event.message[0]]
            is_lasting = (sender.ttl_s or math.inf) > pause.back_s - pause.left_s + RETURN_S
            if sender.channel == reader.channel and sender.kind in _RELIABLE and is_lasting:
                yield event.message
