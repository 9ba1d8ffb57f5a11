"""The known breaches. Delete a row with the change that fixes it; `--strict` ignores the table."""

from fnmatch import fnmatchcase

EXPECTED = (
    ("concurrent disorder: *", "", "The daemon runs the calls of one link in tasks, in any order."),
    ("disorder: publish to program", "", "Gossip overtakes the outbox."),
    ("false receipt: publish to *", "", "A publisher does not know an absent or distant reader."),
    ("*loss*: mqtt[12] to [pcd]*", "", "MQTT reaches programs and captures through the outbox, or by gossip."),
    ("*loss: * to shared", "", "The jobs of a shared subscription die with a site."),
)
"""A pattern for the kind of breach, the faults or options of which a plan needs one (if any), and the cause."""


def is_expected(breach, plan):
    features = {plan.topology, *plan.options, *(each.kind for each in plan.steps)}
    rows = (needs.split() for pattern, needs, _ in EXPECTED if fnmatchcase(breach.kind, pattern))
    return any(not needs or features.intersection(needs) for needs in rows)
