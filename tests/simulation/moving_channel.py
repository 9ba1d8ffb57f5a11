"""A channel on three copies of a capture: the feature that adds it to a plan, and its part of the contract. Pure.

Its workers, of the kind ``follower``, get every message that a copy has at the end, and never end with an error.
They repeat only what they had got shortly before a fault, or while the copies could not compare.
A FIFO worker first gets the messages of each sender and topic in order. One may come late only if no copy that the
channel could reach had it, and `check` must then say so.
"""

from random import Random

from tests.simulation.paths import HEALING_S, NEWS_S
from tests.simulation.plan import DAY_S, ROLLBACKS

CHANNEL = "workers"
REPEATED_S = 15.0
LATE_FINDING = "messages out of order"
_PATIENCE_S = 50.0
"""A channel waits a minute for a copy, from the last round of repair in which that was usable."""
_ENDINGS = ("replace", "forget", "delete-capture")
_FIRST_ENDING_S, _BETWEEN_ENDINGS_S = 150, 130


def add_to(draft):
    """Two of the three copies end one after the other, often beside a cut or a restart."""
    rng = draft.rng
    draft.add_options("governed")
    draft.drop_steps(ROLLBACKS, 0)
    source, other = draft.machines(2)
    sender = draft.sender("publish", source, draft.channel(), ttl_s=30 * DAY_S)
    copies = [draft.reader("capture", draft.new_machine(), sender) for _ in range(3)]
    ending = rng.choice([copies[:2], copies[:2], rng.sample(copies, 2)])  # the channel starts at the first
    (lasting,) = (each.machine for each in copies if each not in ending)
    workers = [draft.reader("follower", each, sender, work_s=rng.choice([0.0, 0.3])) for each in (other, lasting)]
    for number, copy in enumerate(ending):
        at_s, kind = _FIRST_ENDING_S + number * _BETWEEN_ENDINGS_S + rng.uniform(0, 5), rng.choice(_ENDINGS)
        draft.step(at_s, kind, copy if kind == "delete-capture" else copy.machine, 15)
        draft.send(sender, *(at_s + each for each in (-45, -30, -3, -0.2, 10, 25, 50, 70)))
        fault = rng.choice([None, "partition", "partition", "one-way", "kill", "crash"])
        target = rng.choice(workers if fault == "crash" else [other, *(each.machine for each in copies)])
        if fault is not None:
            draft.step(at_s + rng.uniform(-10, 25), fault, target, rng.choice([4, 15, 40]))
    draft.send(sender, 0)
    if Random(f"fifo {draft.plan.seed}").random() < 0.5:
        for worker in workers:
            draft.alter(worker, is_fifo=True)


def add_fifo_worker(draft):
    """A FIFO worker's copy misses messages that another copy takes, and returns while the publishers go on."""
    rng = draft.rng
    if _workers(draft.plan):  # a plan has one such channel
        return
    copies = [draft.new_machine() for _ in range(rng.choice([2, 2, 3]))]
    channel, sources = draft.channel(), draft.machines(rng.choice([1, 2]), but=copies)
    senders = [
        draft.sender("publish", each, channel, ttl_s=30 * DAY_S, wait_for="any", topics=rng.choice([1, 3]))
        for each in sources
    ]
    for machine in copies:
        draft.reader("capture", machine, senders[0])
    place = rng.choice([*copies, *draft.machines(2, but=copies)])
    worker = draft.reader("follower", place, senders[0], is_fifo=True, work_s=rng.choice([0.0, 0.03]))
    at_s, away_s = draft.moment_s(), rng.choice([25, 40, 100])
    back_s = at_s + away_s
    draft.step(at_s, rng.choice(["stop", "kill", "power-cut", "partition"]), copies[0], away_s)  # it has the channel
    # Repair takes no time here, so only a second fault lets new messages reach the channel before the missed ones.
    kind = rng.choice(["stop", "kill", "partition", "freeze", "thin-link"])
    for machine in copies[1:]:
        draft.step(back_s - 2, kind, machine, rng.choice([15, 30, 30, 120]), amount=8_000 * (kind == "thin-link"))
    if fault := rng.choice([None, None, "kill", "stop", "crash"]):
        draft.step(back_s + rng.uniform(5, 25), fault, worker if fault == "crash" else copies[0], 1)
    for sender in senders:
        draft.send(sender, 0, at_s + 1, *(back_s + each for each in (-4, 1, 6, 12, 20, 35, 70)))
        draft.send(sender, at_s + away_s / 2, count=20, size=2_000)


def _workers(plan):
    return [each for each in plan.readers if each.kind == "follower"]


def _copies(readers, worker):
    return [each for each in readers if (each.kind, each.channel) == ("capture", worker.channel)]


def skipped_jobs(plan, events):
    """Return the messages that a lasting copy has, and that no worker has got."""
    if not (workers := _workers(plan)):
        return []
    stored = {
        each.message
        for copy in _copies(plan.lasting_readers, workers[0])
        for each in events[copy.name, "got"]
        if each.at_s >= events[copy.name, "subscribed"][-1].at_s and not plan.actors[each.message[0]].has_short_ttl
    }
    return sorted(stored - {each.message for worker in workers for each in events[worker.name, "got"]})


def channel_breaches(plan, events, paths):
    """Yield the kind, the text and the message of each breach."""
    workers, before = _workers(plan), {}
    for message in skipped_jobs(plan, events):
        yield "skipped job: follower", "{}#{} is in a copy, and no worker got it".format(*message), message
    for event in sorted(each for worker in workers for each in events[worker.name, "got"]):
        first = before.get(event.message)
        if first is not None and not _may_repeat(plan, paths, first):
            yield "repeat: follower", f"{event}, after {first}", event.message
        before[event.message] = event
    yield from _disorder(plan, events, paths)
    for event in (each for worker in workers for each in events[worker.name, "interrupted"]):
        if "FeedEndedError" in event.detail:
            yield "no recovery: follower", str(event), None


def late_jobs(plan, events):
    """Yield each first delivery to a FIFO worker that follows a later message of its topic, with that of the latter."""
    workers = [each for each in _workers(plan) if each.is_fifo]
    tried = {each.message for each in events["tried"]}
    seen, latest = set(), {}
    for event in sorted((each for one in workers for each in events[one.name, "got"]), key=lambda each: each.at_s):
        if event.message in seen or event.message not in tried:
            continue
        seen.add(event.message)
        sender, number = event.message
        key = sender, plan.actors[sender].topic_of(number)
        overtaker = latest.setdefault(key, event)
        if number >= overtaker.message[1]:
            latest[key] = event
        else:
            yield event, overtaker


def _disorder(plan, events, paths):
    tried_s = {each.message: each.at_s for each in events["tried"]}
    is_reported = any(LATE_FINDING in text for each in events["check"] for _, text in each.detail)
    for event, overtaker in late_jobs(plan, events):
        worker = plan.actors[event.who]
        if not _was_out_of_reach(plan, paths, worker, tried_s[event.message], overtaker.at_s):
            yield "disorder: publish to FIFO worker", f"{event}, after {overtaker}", event.message
        elif not (is_reported or _may_lose_finding(plan, paths, worker, event.at_s)):
            yield "silent disorder: publish to FIFO worker", f"{event}, after {overtaker}", event.message


def _was_out_of_reach(plan, paths, worker, sent_s, passed_s):
    """Whether the channel may have gone on because a copy had been unusable for a minute, or was given up.

    It cannot tell a copy that will return with the missing message from one that is dead, and must not stall.
    """
    machines = {each.machine for each in _copies(plan.readers, worker)}
    forgotten = paths.during(sent_s, passed_s, ["forget"])
    if any(each.step.machine in machines and each.began_s >= sent_s for each in forgotten):
        return True
    return paths.longest_disturbance_s(machines, sent_s, passed_s) >= _PATIENCE_S


def _may_lose_finding(plan, paths, worker, late_s):
    """Whether the finding may have ended before the last `check`: with its copy or channel, or after its hour."""
    machines = {each.machine for each in _copies(plan.readers, worker)}
    faults = paths.during(late_s - HEALING_S)
    return any(
        each.step.kind == "absence" or (each.step.machine in machines and each.step.kind in _ENDINGS) for each in faults
    )


def _may_repeat(plan, paths, first):
    worker = plan.actors[first.who]
    copies = _copies(plan.readers, worker)
    names, machines = {worker.name, *(each.name for each in copies)}, {each.machine for each in (worker, *copies)}
    relays = set() if plan.topology == "equals" else set(range(plan.hubs))
    for fault in paths.during(first.at_s - HEALING_S, first.at_s + REPEATED_S):
        step = fault.step
        if step.kind in _ENDINGS and step.machine not in relays:  # what is done after the move is never repeated
            if fault.began_s >= first.at_s - NEWS_S:
                return True
        elif (step.actor or step.machine) in names | machines | relays or step.kind in ("uplink", "absence"):
            return True
    return False
