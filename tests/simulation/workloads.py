"""Ways to use a realm. Each function adds one to a draft, with the fault that matters most to it. Pure."""

from tests.simulation.plan import DAY_S, DEPARTURES, RETENTION_S, SMALL_OUTBOX_ITEMS, USUAL_SIZE_BYTES


def _outage(draft, machine, lasts_s):
    at_s = draft.moment_s()
    draft.step(at_s, draft.rng.choice(["stop", "kill", "power-cut", "partition"]), machine, lasts_s)
    return at_s


def groups(draft):
    """Programs share the jobs of a subscription group, and one of their machines is away for a while."""
    source, away, other = draft.machines(3)
    sender = draft.sender(draft.rng.choice(["publish", "publish", "mqtt1"]), source, draft.channel())
    lasts_s = draft.rng.choice([40, 40, 150])
    for machine in (away, other, *draft.machines(draft.rng.randint(0, 1))):
        draft.reader("group", machine, sender, work_s=draft.rng.choice([0.0, 0.03]))
    draft.send_around(sender, _outage(draft, away, lasts_s), lasts_s, count=8)


def raising_handlers(draft):
    """A handler raises for some messages."""
    source, target = draft.machines(2)
    how, channel, kind = draft.rng.choice([("send", "direct", "listener"), ("publish", "topic", "program")])
    sender = draft.sender(how, source, draft.channel(channel), peer=target)
    draft.reader(kind, target, sender, is_raising=True)
    draft.send_around(sender, _outage(draft, draft.rng.choice([source, target]), 4), 4)


def retention(draft):
    """A durable name stays away for longer than its capture keeps messages."""
    source, store = draft.machines(2)
    sender, at_s, lasts_s = draft.publisher(source), draft.moment_s(), 4 * RETENTION_S
    draft.reader("capture", store, sender, retention_s=RETENTION_S)
    draft.step(at_s, "crash", draft.reader("durable", *draft.machines(1), sender), lasts_s)
    draft.send(sender, 0, at_s + 1, at_s + lasts_s / 2, at_s + lasts_s - 1)


def moving_name(draft):
    """A durable name of a topic with two copies crashes and returns on another machine, while a copy is away."""
    sender, stores, (home, other) = draft.publisher(*draft.machines(1)), draft.machines(2), draft.machines(2)
    for machine in stores:
        draft.reader("capture", machine, sender)
    reader, at_s = draft.reader("durable", home, sender), _outage(draft, stores[0], 15)
    draft.alter(reader, is_roaming=True, peer=other)
    for after_s in (draft.rng.uniform(0, 15), 30):
        draft.step(at_s + after_s, "crash", reader, 1)
    draft.send_around(sender, at_s, 15)


def neighbours(draft):
    """Several readers share a node. One is stuck with more than its bound, and another reads a different topic."""
    (source, node), at_s = draft.machines(2), draft.moment_s()
    logger = draft.sender("publish", source, draft.channel(), is_concurrent=True)
    draft.step(at_s, "stuck", draft.reader("program", node, logger), 150)
    if draft.rng.random() < 0.4:
        draft.subscriber(node, logger)
    other = draft.sender("publish", source, draft.channel())
    for kind in ("program", *draft.rng.sample(["program", "capture", "mqtt1"], draft.rng.randint(0, 2))):
        draft.reader(kind, node, other)
    draft.add_options("small-limits")
    draft.send(logger, at_s + 1, count=2 * SMALL_OUTBOX_ITEMS)
    draft.send(other, 0, at_s + 5, at_s + 100, count=1)


def one_copy(draft):
    """A publisher waits only for a capture, beside a stuck subscriber."""
    (source, store, other), at_s = draft.machines(3), draft.moment_s()
    sender = draft.sender("publish", source, draft.channel(), wait_for=1)
    draft.reader("capture", store, sender)
    draft.step(at_s, "stuck", draft.reader("program", other, sender), 150)
    draft.add_options("small-limits")
    draft.send(sender, at_s + 1, count=2 * SMALL_OUTBOX_ITEMS)


def laptop(draft):
    """A subscriber is shut down, while a site sends its capture more than its own disk could hold."""
    store, site, visitor = draft.new_machine(), draft.new_machine(), draft.new_machine()
    sender, at_s = draft.sender("mqtt1", site, draft.channel()), draft.moment_s()
    draft.reader("capture", store, sender)
    draft.step(at_s, "unsubscribe", draft.reader("program", visitor, sender))
    draft.step(at_s + 1, "stop", visitor, 160)
    draft.step(at_s + 100, "small-disk", site, 55, amount=24_000_000)
    draft.send(sender, 0, *(at_s + 101 + 2 * each for each in range(24)), count=2, size=600_000)


def large_backlog(draft):
    """A backlog of 36 MB is delivered, after which its sender must give the space back."""
    (target,), site = draft.machines(1), draft.new_machine()
    sender = draft.publisher(site)
    draft.reader("capture", target, sender)
    draft.drop_option("small-limits")
    draft.send(sender, 0)
    draft.send(sender, _outage(draft, target, 40) + 1, count=40, size=900_000)


def many_losses(draft):
    """More messages expire than the list of failed messages holds."""
    source, target = draft.machines(2)
    sender = draft.sender("publish", source, draft.channel(), ttl_s=10.0)
    draft.subscriber(target, sender)
    draft.send(sender, 0, _outage(draft, target, 40) + 1, count=25)


def lower_limit(draft):
    """A raised size limit has not reached one member. Large messages come among small ones, also while it is away."""
    (source, neighbour), low = draft.machines(2), draft.new_machine()
    how, channel = draft.rng.choice(
        [("publish", "topic"), ("publish", "topic"), ("mqtt1", "topic"), ("send", "direct")]
    )
    ttl_s = None if how == "mqtt1" else DAY_S
    camera = draft.sender(how, source, draft.channel(channel), peer=low, ttl_s=ttl_s)
    kind = "listener" if how == "send" else draft.rng.choice(["program", "capture", "mqtt1"])
    draft.reader(kind, low, camera, has_lower_limit=True)
    if channel == "topic":
        draft.reader("program", neighbour, camera)
    meter = draft.publisher(neighbour)
    draft.subscriber(low, meter)
    draft.drop_option("small-limits")
    lasts_s = draft.rng.choice([4, 40])
    at_s = _outage(draft, low, lasts_s)
    for sender in (camera, meter):
        draft.send_around(sender, at_s, lasts_s)
    for large_s in (draft.moment_s(), at_s + draft.rng.uniform(0, lasts_s)):
        draft.send(camera, large_s, count=1, size=draft.rng.choice([USUAL_SIZE_BYTES + 100, 1_500_000]))
        for sender in (camera, meter):
            draft.send(sender, large_s - 0.001, large_s + 0.001)


def returning_uplink(draft):
    """A leaf collects readings of many topics offline. Two of its clients talk to each other while it catches up."""
    (target,), site, at_s = draft.machines(1), draft.new_machine(), draft.moment_s()
    sensor = draft.sender("mqtt1", site, draft.channel(), topics=draft.rng.choice([300, 1_100]))
    draft.reader("capture", target, sensor)
    switch = draft.sender("mqtt1", site, draft.channel())
    draft.reader("mqtt1", site, switch)
    draft.drop_option("small-limits")
    draft.step(at_s, "partition", site, 60)
    draft.send(sensor, at_s + 30, count=sensor.topics)
    draft.send(switch, *(at_s + 55 + 4 * each for each in range(10)), count=1)


def alarm(draft):
    """One client of a site sends an alarm while another's backlog crosses a thin link."""
    (target,), site, at_s = draft.machines(1), draft.new_machine(), draft.moment_s()
    kind = draft.rng.choice(["program", "mqtt1"])
    for after_s, count, size in ((1, 160, 50_000), (8, 1, 0)):
        sender = draft.sender("mqtt1", site, draft.channel())
        draft.reader(kind, target, sender)
        draft.send(sender, 0, count=1)
        draft.send(sender, at_s + after_s, count=count, size=size)
    draft.drop_option("small-limits")
    draft.step(at_s, "thin-link", site, 90, amount=100_000)


def seldom_together(draft):
    """An author and its reader take turns to be up, beside a member that stays."""
    (author, away, staying), at_s = draft.machines(3), draft.rng.choice([2, 140])
    sender = draft.sender("publish", author, draft.channel(), ttl_s=DAY_S)
    draft.reader("program", away, sender)
    if draft.rng.random() < 0.5:
        draft.reader("program", staying, sender)
    draft.step(at_s, "stop", away, 60)
    draft.step(at_s + 55, "stop", author, 150)
    draft.send(sender, at_s + draft.rng.uniform(1, 20))


def site_traffic(draft):
    """Two sites pay for their bytes. One has three readers elsewhere, and the other may read a retained value."""
    draft.drop_steps(DEPARTURES)
    others, site = draft.machines(3), draft.new_machine()
    sender = draft.sender("mqtt1", site, draft.channel(), is_metered=True)
    for machine in others:
        draft.subscriber(machine, sender)
    setter = draft.sender("mqtt-retain", 0, draft.channel("value"), is_metered=True)
    draft.reader("mqtt-watcher", draft.rng.choice([site, 0]), setter)


def mesh(draft):
    """More members subscribe to a busy topic than a mesh has neighbours."""
    sender = draft.sender("publish", *draft.machines(1), draft.channel(), is_metered=True)
    for machine in draft.lasting_machines():
        draft.reader("program", machine, sender)
    draft.send(sender, *range(0, 40, 4), count=1)


def bridge(draft):
    """A site passes a topic to or from another broker, whose connection breaks."""
    (site, other), at_s = draft.machines(2), draft.moment_s()
    if draft.rng.random() < 0.6:
        sender = draft.publisher(draft.rng.choice([site, other]))
        broker = draft.reader("mqtt1", site, sender, is_bridged=True)
    else:
        broker = sender = draft.sender("mqtt1", site, draft.channel(), is_bridged=True)
        draft.subscriber(other, sender)
    draft.step(at_s, "crash", broker, 15)
    draft.send_around(sender, at_s, 15)


def old_members(draft):
    """Some members run the previous release, and some of those are upgraded with their backlogs."""
    rng, machines = draft.rng, range(draft.plan.machines)
    draft.change(old_machines=tuple(sorted(rng.sample(machines, rng.randint(1, len(machines) - 1)))))
    for machine in draft.plan.old_machines:
        if rng.random() < 0.5:
            draft.step(at_s := rng.uniform(3, 35), "upgrade", machine, 4)
            draft.send_around(rng.choice(draft.plan.senders), at_s, 4)


def many_topics(draft):
    """Each publisher spreads its messages over many topics."""
    source, target = draft.machines(2)
    sender = draft.publisher(source)
    draft.subscriber(target, sender)
    draft.send_around(sender, _outage(draft, draft.rng.choice([source, target]), 15), 15, count=12)
    for each in draft.plan.senders:
        if each.channel.startswith("topic") and each.topics == 1 and not each.is_metered:
            draft.alter(each, topics=draft.rng.choice([2, 7, 40]))
    for each in draft.plan.readers:
        draft.alter(each, only_topic="")


def loop(draft):
    """A loop awaits no receipt, so its lane batches. Its daemon is killed in one run, and stopped in another."""
    source, target = draft.machines(2)
    if draft.rng.random() < 0.75:
        sender = draft.sender("publish", source, draft.channel(), ttl_s=DAY_S, awaits_late=True)
        draft.subscriber(target, sender)
    else:
        sender = draft.sender("send", source, draft.channel("direct"), peer=target, ttl_s=DAY_S, awaits_late=True)
        draft.reader("listener", target, sender)
    draft.send(sender, 0)
    first_s = draft.moment_s()
    for at_s, kind in zip((first_s, first_s + 20), draft.rng.sample(["kill", "stop"], 2), strict=True):
        draft.send(sender, at_s - 1, count=1)  # it opens the link
        draft.send(sender, at_s, count=40)
        draft.step(at_s + draft.rng.uniform(0.02, 0.09), kind, source, 4)


def mqtt3(draft):
    """Most clients speak MQTT 3.1.1, which has no reason codes and no receive maximum."""
    source, target = draft.machines(2)
    sender = draft.sender(draft.rng.choice(["mqtt1", "mqtt2"]), source, draft.channel())
    draft.reader(draft.rng.choice(["mqtt1", "mqtt2"]), target, sender)
    draft.send_around(sender, _outage(draft, draft.rng.choice([source, target]), 4), 4)
    for each in draft.plan.actors.values():
        if each.is_mqtt and draft.rng.random() < 0.8:
            draft.alter(each, mqtt_version=4)
