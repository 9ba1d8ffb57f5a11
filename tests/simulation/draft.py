"""A plan to which features add machines, actors and steps. Pure."""

from random import Random

from msgspec.structs import replace

from tests.simulation.plan import DAY_S, DEPARTURES, ROLLBACKS, Actor, Step


class Draft:
    def __init__(self, plan):
        self.plan = plan
        self.rng = Random(plan.seed)

    def change(self, **fields):
        self.plan = replace(self.plan, **fields)

    def add_options(self, *names):
        self.change(options=tuple(dict.fromkeys((*self.plan.options, *names))))

    def drop_option(self, name):
        self.change(options=tuple(each for each in self.plan.options if each != name))

    def drop_steps(self, kinds, machine=None):
        dropped = [each for each in self.plan.steps if each.kind in kinds and machine in (None, each.machine)]
        self.change(steps=tuple(each for each in self.plan.steps if each not in dropped))

    def moment_s(self):
        """Return a time among the plan's faults, or after them, when they excuse nothing."""
        return self.rng.uniform(3, 35) + self.rng.choice([0, 0, 140])

    def new_machine(self):
        """Return a machine without actors or faults. An outsider gives up its place, because it must be the last."""
        plan = self.plan
        if plan.outsider is None:
            self.change(machines=plan.machines + 1)
        else:
            self.drop_option("outsider")
            self.change(
                readers=tuple(each for each in plan.readers if each.machine != plan.outsider),
                steps=tuple(each for each in plan.steps if each.machine != plan.outsider),
            )
        return self.plan.machines - 1

    def lasting_machines(self):
        """Return the members that keep their identity, rights and disk from the start to the end."""
        changes = (*DEPARTURES, *ROLLBACKS, "replace", "forget", "install", "rights", "small-disk")
        changed = {each.machine for each in self.plan.steps if each.kind in changes} | self.plan.transient_machines
        return [each for each in range(self.plan.machines) if each not in (*changed, self.plan.outsider)]

    def machines(self, count, but=()):
        """Draw different lasting machines, and add new ones if there are too few."""
        while len(able := [each for each in self.lasting_machines() if each not in but]) < count:
            self.new_machine()
        return self.rng.sample(able, count)

    def channel(self, kind="topic"):
        """Return a new name, provided that the previous one has an actor by now."""
        return f"{kind}{len({each.channel for each in self.plan.actors.values()})}"

    def sender(self, kind, machine, channel, **traits):
        actor = Actor(f"s{len(self.plan.senders)}", kind, machine, channel, **traits)
        self.change(senders=(*self.plan.senders, actor))
        return actor

    def publisher(self, machine):
        """Add a sender on a new topic, whose messages outlast the outages."""
        kind = self.rng.choice(["publish", "mqtt1", "mqtt2"])
        return self.sender(kind, machine, self.channel(), ttl_s=30 * DAY_S if kind == "publish" else None)

    def reader(self, kind, machine, sender, **traits):
        """The programs of half of the channels subscribe without a wildcard, which the product handles apart."""
        if kind in ("program", "group") and Random(f"{sender.channel} {self.plan.seed}").random() < 0.5:
            traits["only_topic"] = sender.address
        number = sum(each.name.startswith("r") for each in self.plan.readers)
        actor = Actor(f"r{number}", kind, machine, sender.channel, sender.peer, **traits)
        self.change(readers=(*self.plan.readers, actor))
        return actor

    def subscriber(self, machine, sender):
        return self.reader(self.rng.choice(["program", "capture", "mqtt1"]), machine, sender)

    def alter(self, actor, **traits):
        def altered(actors):
            return tuple(replace(each, **traits) if each.name == actor.name else each for each in actors)

        self.change(senders=altered(self.plan.senders), readers=altered(self.plan.readers))

    def step(self, at_s, kind, target, lasts_s=0.0, **details):
        """``target`` is an actor or a machine."""
        machine, name = (target.machine, target.name) if isinstance(target, Actor) else (target, "")
        step = Step(round(max(at_s, 0.0), 3), kind, machine, name, lasts_s, **details)
        self.change(steps=tuple(sorted((*self.plan.steps, step), key=lambda each: each.at_s)))

    def send(self, sender, *moments_s, count=3, size=0):
        for at_s in moments_s:
            self.step(at_s, "send", sender, count=count, amount=size)

    def send_around(self, sender, at_s, lasts_s, count=3):
        """Send at the start, and just before, during and after a period."""
        offsets_s = -self.rng.uniform(0, 0.3), self.rng.uniform(0, lasts_s), lasts_s + self.rng.uniform(0, 8)
        self.send(sender, 0, *(at_s + each for each in offsets_s), count=count)
