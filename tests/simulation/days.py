"""What happens on ordinary days. Each function adds one habit to a draft, and `reboot_plan` is a whole plan. Pure."""

from random import Random

from msgspec.structs import replace

from tests.simulation.plan import DAY_S, Actor, Plan, Step

_RESTARTS = ("stop", "kill", "power-cut")
_WAITING_CHANGES = ("replace", "retire", "move-capture")
_PAUSE_MAX_S = 20
"""The time that a program may take to start."""


def subscription_of(draft):
    """Return a reliable publisher and a program that subscribes to it for good. They are new if the plan has none."""
    plan, lasting = draft.plan, draft.lasting_machines()
    pairs = [
        (sender, reader)
        for sender in plan.senders
        if sender.kind in ("publish", "mqtt1", "mqtt2") and sender.machine in lasting
        for reader in plan.lasting_readers
        if (reader.kind, reader.channel) == ("program", sender.channel)
        if reader.machine in lasting and not reader.is_raising
    ]
    if pairs:
        return draft.rng.choice(pairs)
    source, target = draft.machines(2)
    sender = draft.publisher(source)
    return sender, draft.reader("program", target, sender)


def _keep_sending(draft, sender, from_s, lasts_s, every_s):
    draft.send(sender, *(from_s + each for each in range(0, round(lasts_s), every_s)), count=1)


def slower_program(draft):
    """A second program on a subscriber's node is behind, often while it or its node restarts."""
    rng, at_s = draft.rng, draft.moment_s()
    sender, quick = subscription_of(draft)
    slow = draft.reader("program", quick.machine, sender, work_s=0.25)
    draft.alter(slow, only_topic=rng.choice(["", quick.only_topic]))
    draft.send(sender, at_s - 3, count=30)
    if kind := rng.choice([None, "deploy", "stop", *_RESTARTS]):
        draft.step(at_s, kind, slow if kind == "deploy" else slow.machine, rng.choice([1, 4, 15]))
    return quick, slow


def twin_programs(draft):
    """Two processes of one script subscribe on one node, and one of them is behind."""
    quick, slow = slower_program(draft)
    draft.alter(slow, only_topic=quick.only_topic, script=quick.name)


def paused_deploy(draft):
    """A subscriber is restarted with a pause, in which the backlog of a site may arrive."""
    rng, at_s = draft.rng, draft.moment_s() + 10
    sender, reader = subscription_of(draft)
    pause_s = rng.choice([1, 8, _PAUSE_MAX_S])
    if rng.random() < 0.6:
        draft.step(at_s - 10, "partition", sender.machine, 10.5)
    draft.send(sender, at_s - 5, count=10)
    draft.step(at_s, "deploy", reader, pause_s)
    draft.send_around(sender, at_s, pause_s)


def first_message(draft):
    """A subscriber starts again, and its publishers send at the moment when its subscribe returns."""
    at_s, pause_s = draft.moment_s(), draft.rng.choice([1, _PAUSE_MAX_S, 80])
    sender, reader = subscription_of(draft)
    draft.step(at_s, "deploy", reader, pause_s, amount=1)
    draft.send(sender, at_s + pause_s + 10, count=1)


def database_outage(draft):
    """A durable handler without options calls its daemon, and fails for a while, often across a restart."""
    rng, at_s, lasts_s = draft.rng, draft.moment_s(), draft.rng.choice([4, 20, 40])
    source, target = draft.machines(2)
    sender = draft.publisher(source)
    draft.reader("capture", rng.choice([source, target]), sender)
    reader = draft.reader("durable", target, sender, has_database=True)
    draft.step(at_s, "stuck", reader, lasts_s)
    _keep_sending(draft, sender, at_s - 1, lasts_s + 6, 3)
    if kind := rng.choice([None, *_RESTARTS]):
        draft.step(at_s + rng.uniform(0, lasts_s + 4), kind, target, rng.choice([1, 4]))


def defaults(draft):
    """No sender sets a time to live, so the contract excuses no expiry within 30 days."""
    for sender in draft.plan.senders:
        draft.alter(sender, ttl_s=None)


def asking_device(draft):
    """A new device subscribes and asks at once, and a client of another site answers."""
    source, target = draft.machines(2)
    sender = draft.sender("mqtt1", source, draft.channel(), asks_at_once=True)
    at_s = draft.moment_s()
    draft.step(0, "late", draft.reader("mqtt1", target, sender, asks_at_once=True), round(at_s, 3))
    draft.send(sender, at_s + 20, count=1)


def overlapping_deploy(draft):
    """The new process of a busy durable handler or worker starts before the old one ends."""
    source, store = draft.machines(2)
    sender, at_s = draft.publisher(source), draft.moment_s()
    kind = draft.rng.choice(["durable", "group"])
    if kind == "durable":
        draft.reader("capture", store, sender)
    reader = draft.reader(kind, *draft.machines(1), sender, work_s=0.1)
    draft.send(sender, at_s - 2, count=40)
    draft.step(at_s, "overlap", reader, draft.rng.choice([1, 4]))
    draft.send_around(sender, at_s, 4)


def concurrent_handler(draft):
    """A handler works on several messages at once, while it or its node restarts."""
    rng, at_s, (source, store) = draft.rng, draft.moment_s(), draft.machines(2)
    sender, kind = draft.publisher(source), rng.choice(["durable", "durable", "program"])
    if kind == "durable":
        draft.reader("capture", store, sender)
    reader = draft.reader(kind, *draft.machines(1), sender, work_s=0.1, concurrency=4)
    draft.send(sender, at_s - 1.5, count=50)
    fault = rng.choice(["crash", "deploy", "stop", "kill", *["overlap"] * (kind == "durable")])
    draft.step(at_s, fault, reader.machine if fault in _RESTARTS else reader, rng.choice([1, 4]))
    draft.send_around(sender, at_s, 4)
    draft.alter(reader, only_topic="")
    draft.alter(sender, topics=5)


def added_worker(draft):
    """A group with a backlog gets a second worker, after which the first may be deployed."""
    sender, at_s = draft.publisher(*draft.machines(1)), draft.moment_s()
    kind = draft.rng.choice(["group", "group", "shared"])
    first = draft.reader(kind, *draft.machines(1), sender, work_s=0.5)
    draft.alter(sender, awaits_many=True)
    draft.step(0, "late", draft.reader(kind, *draft.machines(1), sender, work_s=1.0), round(at_s, 3))
    draft.send(sender, at_s - 2, count=30)
    draft.send(sender, at_s + 6, count=30)
    if kind == "group" and draft.rng.random() < 0.6:
        draft.step(at_s + 7, "deploy", first, _PAUSE_MAX_S)


def patient_operator(draft):
    """The operator takes minutes between the steps of a change, while messages flow, also to a plain subscriber."""
    for step in draft.plan.steps:
        if step.kind not in _WAITING_CHANGES:
            continue
        pause_s = draft.rng.choice([90, 180])
        slow = replace(step, amount=pause_s) if step.kind == "replace" else replace(step, lasts_s=pause_s)
        draft.change(steps=tuple(slow if each is step else each for each in draft.plan.steps))
        channels = {each.channel for each in draft.plan.readers if each.machine == step.machine}
        for sender in draft.plan.senders:
            if sender.channel in channels and sender.channel.startswith("topic"):
                _keep_sending(draft, sender, step.at_s, pause_s + 40, 15)
                if draft.rng.random() < 0.6:
                    draft.alter(draft.reader("program", *draft.machines(1), sender), only_topic="")


def hung_program(draft):
    """A subscriber hangs until its messages have expired, and its machine is rebooted."""
    source, target = draft.machines(2)
    sender, at_s = draft.sender("publish", source, draft.channel(), ttl_s=10.0), draft.moment_s()
    reader = draft.reader("program", target, sender)
    draft.send(sender, 0, at_s + 1)
    draft.step(at_s, "stuck", reader, 26)
    draft.step(at_s + 24, "crash", reader, 10)
    draft.step(at_s + 25, "stop", target, 4)


def slow_handler(draft):
    """A handler needs longer for one message than all retries take, while more messages come than keepalives."""
    rng, (source, target), at_s = draft.rng, draft.machines(2), draft.moment_s()
    if rng.random() < 0.7:
        sender = draft.sender("publish", source, draft.channel(), awaits_many=True)
    else:
        sender = draft.sender("send", source, draft.channel("direct"), peer=target, awaits_many=True)
    reader = draft.reader("listener" if sender.has_peer else "program", target, sender)
    draft.step(at_s, "stuck", reader, 70)
    _keep_sending(draft, sender, at_s + 0.1, 70, 1)


def reboots(draft):
    """A power cut ends the programs of its machine, and so does every second stop. They start after their node."""
    rng = draft.rng
    for step in draft.plan.steps:
        if not (step.kind == "power-cut" or (step.kind == "stop" and rng.random() < 0.5)):
            continue
        for actor in draft.plan.actors.values():
            if actor.machines != (step.machine,) or actor.is_mqtt or actor.kind == "capture":
                continue
            away_s = round(step.lasts_s + rng.uniform(1, _PAUSE_MAX_S), 3)
            if step.kind == "stop" and actor.can_exit:
                draft.step(step.at_s - rng.uniform(0, 1), "deploy", actor, away_s)
            else:
                draft.step(step.at_s, "crash", actor, away_s)


def calm_day(draft):
    """Nothing fails, and messages flow for minutes. `check` must stay green on every machine throughout."""
    plan = draft.plan
    readers = tuple(each for each in plan.readers if "spy" not in each.kind)
    deployed = {each.name for each in readers if each.kind in ("program", "durable", "group")}

    def is_ordinary(step):
        is_prompt = step.kind == "late" or step.lasts_s <= _PAUSE_MAX_S
        return step.kind in ("deploy", "overlap", "late", "script") and step.actor in deployed and is_prompt

    steps = [
        replace(each, count=min(each.count, 60)) for each in plan.steps if each.kind == "send" or is_ordinary(each)
    ]
    draft.change(readers=readers, steps=tuple(steps))
    draft.drop_option("small-limits")
    for sender in plan.senders:
        draft.alter(sender, ttl_s=None)
        _keep_sending(draft, sender, draft.rng.uniform(0, 10), 200, 10)


def reboot_plan(seed):
    """Return a plan with one to three programs on a node, one of them behind. It restarts with or without them."""
    rng = Random(f"reboot {seed}")
    topology = rng.choice(["equals", "equals", "leaves"])
    machines, hubs = (3, 1) if topology == "leaves" else (2, 2)
    node = machines - 1
    kind = rng.choice(["publish", "publish", "mqtt1"])
    source = rng.choice([node - 1] * 3 + [node])
    sender = Actor("s0", kind, source, "topic0", ttl_s=rng.choice([None, DAY_S, 10.0]) if kind == "publish" else None)
    readers = tuple(
        Actor(f"r{number}", "program", node, "topic0", only_topic=rng.choice(["", sender.address]))
        for number in range(rng.choice([1, 2, 2, 3]))
    )
    at_s = rng.uniform(8, 25)
    down_s = rng.choice([1, 4, 15])
    steps = [
        Step(0, "send", source, "s0", count=2),
        Step(3, "stuck", node, "r0", at_s - 1),
        Step(4, "send", source, "s0", count=rng.choice([5, 30])),
        Step(at_s, rng.choice(["stop", *_RESTARTS]), node, "", down_s),
        Step(at_s + down_s + 3, "send", source, "s0", count=3),
    ]
    if rng.random() < 0.7:
        for each in readers:
            steps.append(Step(at_s + 0.001, "crash", node, each.name, down_s + rng.uniform(1, _PAUSE_MAX_S)))
    if rng.random() < 0.25:
        steps.append(Step(at_s + down_s + rng.uniform(4, 10), rng.choice(["stop", "kill"]), node, "", 1))
    options = ("seats", "sealed") if rng.random() < 0.2 else ("seats",)
    steps.sort(key=lambda each: each.at_s)
    return Plan(seed, topology, machines, hubs, 0.02, options, (sender,), readers, tuple(steps))
