"""Tells what became of one message: its call, the lanes that it passed, its readers, and the faults in between."""

import contextlib
from unittest.mock import patch

import trio

from dep2p.node.delivery.log.outcomes import LogOutcomes
from dep2p.node.delivery.sending.sender import PeerSender
from dep2p.protocols.delivery import lanes
from dep2p.testing.virtual_time import machine
from tests.simulation.history import Event
from tests.simulation.virtual import simulate

_OF_READERS = ("connected", "subscribed", "resumed", "unsubscribed", "interrupted", "gap", "reset")


def story_of(plan, breaches):
    """Run a plan again, to follow the first message that some breaches are about. Return "" if they name none."""
    message = next((each.message for each in breaches if each.message), None)
    if message is None:
        return ""
    with _watching_lanes(message) as hops:
        history = simulate(plan)
    channel = plan.actors[message[0]].channel
    readers = [each for each in plan.readers if each.channel == channel]
    names = {each.name for each in readers}
    events = [
        each
        for each in history.events
        if each.message == message
        or each.what in ("fault", "healed")
        or (each.who in names and each.what in _OF_READERS)
    ]
    for at_s, number, what, lane in hops:
        if (receiver := history.machine_of.get(lane.peer)) is None:
            events.append(Event(at_s, number, what, message, f"in {_name_of(lane.lane)} for {lane.peer} readers"))
            continue
        route = "" if number == receiver or plan.are_adjacent(number, receiver) else ", beyond a hub"
        events.append(Event(at_s, number, what, message, f"in {_name_of(lane.lane)} for machine {receiver}{route}"))
    lines = ["The story of {}#{}:".format(*message), plan.actors[message[0]], *readers]
    if "sealed" in plan.options:
        lines.append("Its lanes may be missing, because a sealed message cannot be recognized there.")
    lines += _without_retries(sorted(events, key=lambda each: each.at_s))
    return "".join(f"    {each}\n" for each in lines)


def _without_retries(events):
    last = {}
    for each in events:
        if each.what != "interrupted" or last.get(each.who) != "interrupted":
            yield each
        last[each.who] = each.what


def _name_of(lane):
    for name, numbers in vars(lanes).items():
        if (name.endswith("_LANE") and lane == numbers) or (name.endswith("_LANES") and lane in numbers):
            return f"lane {lane} ({name})"
    return f"lane {lane}"


@contextlib.contextmanager
def _watching_lanes(message):
    """Yield a list that gets the time, machine, event and lane of each change. Watching does not alter the run."""
    hops = []
    mark = "{} {} ".format(*message).encode()

    def note(lane, receipts, what):
        if any(mark in bytes(each.body) for each in receipts):
            hops.append((trio.current_time(), machine.get(), what, lane))

    def reserve(lane, receipt, real=PeerSender.reserve):
        note(lane, [receipt], "queued")
        real(lane, receipt)

    def changed(log, lane, receipt, real=LogOutcomes.changed):
        note(lane, [receipt], f"{receipt.state.value} ({receipt.reason})".removesuffix(" ()"))
        real(log, lane, receipt)

    def acknowledged(log, lane, receipts, real=LogOutcomes.acknowledged):
        note(lane, receipts, "confirmed")
        real(log, lane, receipts)

    def release(log, lane, receipts, real=LogOutcomes.release):
        note(lane, receipts, "passed on")
        real(log, lane, receipts)

    with (
        patch.object(PeerSender, "reserve", reserve),
        patch.multiple(LogOutcomes, changed=changed, acknowledged=acknowledged, release=release),
    ):
        yield hops
