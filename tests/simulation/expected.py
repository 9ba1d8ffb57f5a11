"""The known breaches. Delete a row with the change that fixes it; `--strict` ignores the table."""

from fnmatch import fnmatchcase

EXPECTED = (
    ("check stays red: queue_twins", "capture", "Copies that are created at the same moment both claim their name."),
    ("check stays red: delays", "chain", "The keepers at the two ends of a chain try to compare their values."),
)
"""A pattern for the kind of breach, the faults or options of which a plan needs one (if any), and the cause."""


def is_expected(breach, plan):
    rows = (needs.split() for pattern, needs, _ in EXPECTED if fnmatchcase(breach.kind, pattern))
    return any(not needs or plan.features.intersection(needs) for needs in rows)
