"""A channel on three copies of a capture: the feature that adds it to a plan, and its part of the contract. Pure.

Its workers, of the kind ``follower``, get every message that a copy has at the end, and never end with an error.
They repeat only what they had got shortly before a fault, or while the copies could not compare.
"""

from tests.simulation.paths import HEALING_S, NEWS_S
from tests.simulation.plan import DAY_S, ROLLBACKS

CHANNEL = "workers"
REPEATED_S = 15.0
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
        if each.at_s >= events[copy.name, "subscribed"][-1].at_s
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
    for event in (each for worker in workers for each in events[worker.name, "interrupted"]):
        if "FeedEndedError" in event.detail:
            yield "no recovery: follower", str(event), None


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
