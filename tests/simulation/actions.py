"""What an operator does during the faults. Each function adds one action to a draft, and messages around it. Pure."""

from random import Random

from tests.simulation.plan import DAY_S, ROLLBACKS

_REPLACEABLE = ("publish", "mqtt0", "mqtt1", "mqtt2", "program")


def _govern(draft):
    """Give the realm a ledger, whose admin never forgets a change."""
    draft.add_options("governed")
    draft.drop_steps(ROLLBACKS, 0)


def _around_all(draft, at_s, lasts_s):
    for sender in draft.plan.senders:
        draft.send_around(sender, at_s, lasts_s, count=2)


def restore(draft):
    """A node is backed up, goes on, and is restored from that backup."""
    at_s, lasts_s = draft.moment_s(), draft.rng.choice([4, 15, 40])
    draft.step(at_s, "restore", draft.rng.choice(list(draft.plan.actors.values())).machine, lasts_s)
    _around_all(draft, at_s, lasts_s)


def retire(draft):
    """A reader's machine is switched off for good, and then removed or forgotten."""
    draft.drop_steps(ROLLBACKS)
    (source, other), retired, at_s = draft.machines(2), draft.new_machine(), draft.moment_s()
    sender = draft.publisher(source)
    draft.subscriber(other, sender)
    draft.subscriber(retired, sender)
    draft.step(at_s, "retire", retired, 15)
    draft.send_around(sender, at_s, 15)


def rotate_first(draft):
    """An open realm's first removal, and so its first rotation, comes while a durable reader has yet to read."""
    plan = draft.plan
    # The rotation revokes the realm's plain invite, and lists only the members that its admin knows.
    needs_open_realm = plan.targets_of("install", "retire", "forget", *ROLLBACKS) or plan.transient_machines
    if needs_open_realm or {"governed", "calm-day", "slow-day"} & set(plan.options):
        return
    (store, home), author, at_s = draft.machines(2), draft.new_machine(), draft.rng.uniform(20, 40)
    sender = draft.publisher(author)
    draft.reader("capture", store, sender)
    draft.step(0.5, "crash", draft.reader("durable", home, sender), at_s + 15)
    draft.send(sender, 0, 2, at_s / 2, at_s - draft.rng.uniform(0, 0.3))
    draft.step(at_s, "removal", author)


def retire_site(draft):
    """A site with a connected device loses its power for good, and is removed."""
    _govern(draft)
    (other,), retired = draft.machines(1), draft.new_machine()
    draft.reader("mqtt-watcher", other, draft.sender("mqtt-device", retired, draft.channel("status")))
    draft.step(draft.moment_s(), "retire", retired, 15)


def replace_member(draft):
    """A capturing machine dies with its disk, and a new one takes its name."""
    _govern(draft)
    plan = draft.plan
    bound = [each for each in plan.actors.values() if each.kind not in _REPLACEABLE or each.is_roaming]
    needed = {0, *(each.machine for each in bound), *(each.peer for each in bound)}
    if plan.topology == "chain":  # its sites could not learn of their hub's successor
        needed.update(range(plan.hubs))
    (replaced,) = draft.machines(1, but=needed)
    sender, at_s = draft.publisher(*draft.machines(1, but=[replaced])), draft.moment_s()
    draft.reader("capture", replaced, sender)
    draft.drop_steps(["full-disk"], replaced)
    draft.step(at_s, "replace", replaced, 15)
    if sender.machine and draft.rng.random() < 0.5:
        draft.step(at_s - 2, "partition", sender.machine, 60)
    draft.send_around(sender, at_s, 15)


def install_offline(draft):
    """A site first boots with its invite before its uplink exists."""
    _install(draft, draft.rng.choice([15, 40, 150]))


def publish_at_first_start(draft):
    """A new member publishes as soon as it has joined, and also reads its own topic."""
    sender = _install(draft, 0)
    draft.reader("program", sender.machine, sender)


def _install(draft, offline_s):
    draft.drop_steps(ROLLBACKS, 0)
    (other,), site, at_s = draft.machines(1), draft.new_machine(), draft.moment_s()
    sender = draft.publisher(site)
    draft.subscriber(other, sender)
    if worker := Random(f"worker {draft.plan.seed}").choice(["shared", "group", None]):
        draft.reader(worker, other, sender)
    draft.step(at_s, "install", site, offline_s)
    draft.send(sender, at_s, at_s + offline_s / 2, at_s + offline_s + 3)
    return sender


def add_capture(draft):
    """A topic gets its first capture, or a second copy."""
    (source, first, second), at_s = draft.machines(3), draft.moment_s()
    sender = draft.publisher(source)
    draft.subscriber(first, sender)
    draft.step(at_s, "add-capture", draft.reader("capture", second, sender))
    draft.send_around(sender, at_s, 6)


def move_capture(draft):
    """A capture is deleted, and created on another member, often while its publisher is offline with a backlog."""
    source, old, new = draft.machines(3)
    sender = draft.publisher(source)
    _end_capture(draft, "move-capture", sender, draft.reader("capture", old, sender, moves_to=new))


def delete_capture(draft):
    """One of two copies is deleted."""
    source, deleted, kept = draft.machines(3)
    sender = draft.publisher(source)
    draft.reader("capture", kept, sender)
    _end_capture(draft, "delete-capture", sender, draft.reader("capture", deleted, sender))


def _end_capture(draft, kind, sender, capture):
    at_s = draft.moment_s()
    if draft.rng.random() < 0.7:
        draft.step(at_s - 2, "partition", sender.machine, 40)
    draft.step(at_s, kind, capture, draft.rng.choice([0, 4, 60]))
    draft.send_around(sender, at_s, 20)


def change_rights(draft):
    """A publisher's or a subscriber's member loses its rights for a while."""
    _govern(draft)
    (one, other), member, at_s = draft.machines(2), draft.new_machine(), draft.moment_s()
    source, target = draft.rng.sample([one, member], 2)
    sender = draft.publisher(source)
    draft.reader(draft.rng.choice(["program", "mqtt1"]), target, sender)
    draft.subscriber(other, sender)
    draft.step(at_s, "rights", member, 40)
    draft.send_around(sender, at_s, 40)


def replay(draft):
    """Messages expire while their receiver is off, and are replayed after its return."""
    (source, target), at_s = draft.machines(2), draft.moment_s()
    how, channel, kind = draft.rng.choice(
        [("send", "direct", "listener"), ("publish", "topic", "program"), ("publish", "topic", "capture")]
    )
    sender = draft.sender(how, source, draft.channel(channel), peer=target, ttl_s=10.0)
    draft.reader(kind, target, sender)
    draft.step(at_s, draft.rng.choice(["stop", "kill", "partition"]), target, 30)
    draft.send_around(sender, at_s, 15)
    draft.step(at_s + draft.rng.choice([28, 45]), "replay", source)


def deploy(draft):
    """Reading programs end cleanly in the middle of their work, and start again."""
    source, store = draft.machines(2)
    sender, at_s = draft.publisher(source), draft.moment_s()
    draft.reader("capture", store, sender)
    draft.reader("durable", *draft.machines(1), sender, work_s=0.03)
    draft.send(sender, at_s - 0.5, count=40)
    for reader in draft.plan.readers:
        if reader.kind in ("program", "durable", "listener", "worker"):
            draft.step(at_s, "deploy", reader, draft.rng.choice([0, 4]))
    _around_all(draft, at_s, 4)


def unsubscribe(draft):
    """One of two subscribers ends for good, while its node runs on."""
    (source, staying), leaving, at_s = draft.machines(2), draft.new_machine(), draft.moment_s()
    sender = draft.sender("publish", source, draft.channel())
    draft.subscriber(staying, sender)
    draft.step(at_s, "unsubscribe", draft.reader("program", leaving, sender))
    draft.send_around(sender, at_s, 21)


def set_stale_clock(draft):
    """A machine boots offline with a clock that is months off, which is set at about the return of its uplink."""
    (source, target), at_s = draft.machines(2), draft.moment_s()
    sender = draft.publisher(source)
    draft.subscriber(target, sender)
    draft.step(at_s, "partition", source, 40)
    draft.step(at_s, "power-cut", source, 2)
    wrong_s, error_s = draft.rng.choice([30, 30, 45]), draft.rng.choice([-200, -60, -60, 60]) * DAY_S
    draft.step(at_s + 1, "clock", source, wrong_s, amount=int(error_s))
    if draft.rng.random() < 0.5:
        draft.step(at_s + wrong_s, "stop", source, 4)
    draft.send(sender, 0, at_s + 10, at_s + 25, at_s + 50)
