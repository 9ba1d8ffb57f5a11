"""What a seed chooses: the queue, its workers and the faults. The jobs are drawn while the story plays."""

from dataclasses import dataclass, replace
from random import Random

MACHINES = 4
"""The queue is created on machine 0, and its shards on 1 and 2. The producers run on 3."""
STANDBY = 4
"""A further machine in some plans, which shares the store of machine 0. The shards are then on 0 and 1."""
BUSY_S = 300
"""Jobs are published during this time, and faults begin in its first half."""
ATTEMPTS = 5
TICK_S = 40
"""The interval of the queue's schedule."""
RETRY_S = 15
_USUAL_RETRIES_S = (1, 10, 100, 900)
INVISIBLE_S = 60
"""How long a message stays hidden after a poller has received it."""
FIRST_LIMIT_S, RAISED_LIMIT_S = 300, 900
"""The ``msg_timeout_max_s`` of a story with a long job, before and after the operator has raised it."""
THIN_BYTES_PER_S, LARGE_RESULT_BYTES = 8_000, 200_000
ROOMY = 1_000
"""An ``items_max`` that no story reaches."""

KINDS = ("push", "fifo", "exec", "exec-fifo", "loop", "poll")
"""The workers: handlers, `queue consume --exec`, a `consume` loop, or `receive`."""
EXTRAS = {
    "filter": "the channel has a filter, which some jobs do not pass",
    "reminder": "one job is delayed for a week",
    "unread": "a second channel has no consumer",
    "threads": "handlers work as in a thread, which cannot be cancelled, and read `expired` before their side effect",
    "priorities": "urgent jobs follow a backlog that is longer than the channel's window",
    "long": "a job needs more time than the queue allows, until the operator raises the limit",
    "cancellations": "the operator cancels jobs just after their publish",
    "standby": "the controller of a distributed queue has a standby and some of the shards, and fails over",
    "default-order": "nobody chooses the queue's order, and a loop has an exclusive channel",
    "patient": "nobody chooses the attempts or their delays, so a failing job takes 17 minutes",
    "batch": "a submitter reads the outcomes of a batch, is stopped half-way, and reads them all again",
    "thin": "the fast worker's link is thin, and each result of the batch takes 25 s on it",
    "cancelled-batch": "a submitter cancels a batch while workers have some of its jobs",
    "pause-in-outage": "the operator pauses the channel while a shard's machine is stopped",
}
_CHANCES = {
    "default-order": 0.5,
    "priorities": 0.25,
    "long": 0.2,
    "cancellations": 0.25,
    "standby": 0.4,
    "patient": 0.12,
    "thin": 0.2,
    "cancelled-batch": 0.25,
    "pause-in-outage": 0.3,
}
"""All but the first make a story longer, so they are drawn less often than the other extras."""
_OF_ANY_MACHINE = ("kill", "stop", "power-cut", "freeze", "partition", "full-disk")
MACHINE_FAULTS = (*_OF_ANY_MACHINE, "failover", "pause-in-outage")
WORKER_FAULTS = ("crash", "deploy")
_DRAWN = (*_OF_ANY_MACHINE, *WORKER_FAULTS, "expand", "move", "pause", "rate")
FAULTS = (*_DRAWN, "failover", "pause-in-outage")
_CHOICES = {"kind": KINDS, "extras": EXTRAS, "faults": FAULTS}


@dataclass(frozen=True)
class QueuePlan:
    seed: int
    kind: str
    shards: int
    """0 for a queue on one node."""
    partitions: int
    slots: int
    """How many jobs a worker runs at a time, unless it is a loop or a poller."""
    slow_machine: int
    """The machine of the slow worker. The fast one runs beside the producers."""
    timeout_s: int
    items_max: int
    skew: int
    """The percentage of jobs that have one key."""
    extras: tuple[str, ...]
    faults: tuple[str, ...]
    lasts_s: int = 0
    """How long each fault lasts; 0 lets the seed choose."""
    machine: int = -1
    """The machine of each fault; -1 lets the seed choose."""
    old_machines: tuple[int, ...] = ()
    """The machines that run the previous release."""

    @property
    def is_fifo(self):
        return "fifo" in self.kind or (self.kind == "loop" and self.has_default_order)

    @property
    def has_default_order(self):
        return "default-order" in self.extras and not self.old_machines

    @property
    def has_batch(self):
        return ("batch" in self.extras or self.is_thin) and not self.old_machines

    @property
    def is_thin(self):
        """The loop and the poller have no results."""
        return "thin" in self.extras and self.kind not in ("loop", "poll") and not self.old_machines

    @property
    def has_standby(self):
        return "standby" in self.extras and bool(self.shards) and not self.old_machines

    @property
    def has_threads(self):
        return "threads" in self.extras and self.kind in ("push", "fifo")

    @property
    def has_long_job(self):
        """The loop and the poller do not extend a job's time."""
        return "long" in self.extras and self.kind not in ("loop", "poll") and not self.old_machines

    @property
    def is_patient(self):
        """A poller always names its delay."""
        return "patient" in self.extras and self.kind != "poll" and not self.old_machines

    @property
    def named_retry_s(self):
        """The delay that workers ask for, if any."""
        return None if self.is_patient else RETRY_S

    def retry_s(self, attempts):
        """Return the delay after a failed attempt."""
        return self.named_retry_s or _USUAL_RETRIES_S[min(attempts, len(_USUAL_RETRIES_S)) - 1]

    @property
    def has_cancellations(self):
        return "cancellations" in self.extras and not self.old_machines

    def changed(self, assignment):
        """Return the plan with a field set by a text such as ``faults=kill,stop``. Raises ValueError."""
        name, _, text = assignment.partition("=")
        if name not in vars(self):
            raise ValueError(f"a plan has no field {name!r}: use one of {', '.join(vars(self))}")
        words = [each for each in text.split(",") if each]
        if name in _CHOICES and not set(words) <= set(_CHOICES[name]):
            raise ValueError(f"{text!r} is no value of {name}: choose from {', '.join(_CHOICES[name])}")
        if name == "old_machines":
            return replace(self, old_machines=tuple(map(int, words)))
        kind = type(getattr(self, name))
        return replace(self, **{name: tuple(words) if kind is tuple else kind(text)})


def queue_plan_of(seed):
    """Any twelve consecutive seeds have each kind of worker, on one node and on shards."""
    rng = Random(f"setup {seed}")
    shards = seed // len(KINDS) % 2 * 2
    plan = QueuePlan(
        seed=seed,
        kind=KINDS[seed % len(KINDS)],
        shards=shards,
        partitions=rng.choice([2, 4] if shards else [1, 2]),
        slots=rng.choice([2, 4]),
        slow_machine=Random(f"workers {seed}").choice([3, *range(MACHINES)]),
        timeout_s=rng.choice([60, 300]),
        items_max=rng.choice([ROOMY, ROOMY, 8]),
        skew=rng.choice([0, 0, 50]),
        # Each extra has a generator of its own, so that a new one does not change what a seed has drawn so far.
        extras=tuple(each for each in EXTRAS if Random(f"{each} {seed}").random() < _CHANCES.get(each, 0.35)),
        faults=tuple(rng.choices(_DRAWN, k=rng.choice([0, 2, 3, 4, 4]))),
    )
    if plan.has_standby:
        return replace(plan, faults=(*plan.faults, "failover", "failover"))
    return (
        replace(plan, faults=(*plan.faults, "pause-in-outage")) if shards and "pause-in-outage" in plan.extras else plan
    )
