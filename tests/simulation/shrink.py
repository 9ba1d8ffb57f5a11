"""Reduces a failing plan to a few steps."""

from msgspec.structs import replace


def shrink(plan, still_fails, runs_max):
    """Return the simplest plan found for which ``still_fails`` is true, calling it at most ``runs_max`` times."""
    tried = {plan}

    def attempt(simpler):
        nonlocal plan
        if simpler not in tried and len(tried) <= runs_max and _is_whole(simpler):
            tried.add(simpler)
            if still_fails(simpler):
                plan = simpler

    for channel in dict.fromkeys(each.channel for each in plan.senders):
        attempt(_without(plan, [each for each in plan.actors.values() if each.channel == channel]))
    for part in (*plan.actors.values(), *(each for each in plan.steps if each.kind != "send")):
        attempt(_without(plan, [part]))
    size = len(plan.steps)
    while size := size // 2:
        steps = [each for each in plan.steps if each.kind == "send" or size == 1]
        for start in range(0, len(steps), size):
            attempt(_without(plan, steps[start : start + size]))
    for option in ("sealed", "small-limits"):
        attempt(replace(plan, options=tuple(each for each in plan.options if each != option)))
    for bound in plan.bounds:
        attempt(replace(plan, bounds=tuple(each for each in plan.bounds if each != bound)))
    attempt(replace(plan, old_machines=()))
    attempt(replace(plan, topology="equals", hubs=plan.machines))
    for step in plan.steps:
        if step.kind == "send":
            lone = replace(step, count=1, amount=0)
            attempt(replace(plan, steps=tuple(lone if each is step else each for each in plan.steps)))
    return plan


def _without(plan, parts):
    gone = [name for name, actor in plan.actors.items() if actor in parts]
    return replace(
        plan,
        senders=tuple(each for each in plan.senders if each not in parts),
        readers=tuple(each for each in plan.readers if each not in parts),
        steps=tuple(each for each in plan.steps if each not in parts and each.actor not in gone),
    )


def _is_whole(plan):
    present = {(each.kind, each.channel) for each in plan.actors.values()}
    needs = {"durable": "capture", "follower": "capture", "session": "push"}
    return all((needs.get(kind, kind), channel) in present for kind, channel in present)
