"""The lowest message number and fencing epoch of a store that may have been restored from a backup. Pure.

Such a store does not know which numbers it gave after the backup, and it cannot tell a restore from a restart. So at
each start its counters skip ahead to the clock. Reasons and limits: docs/design/queues.md.
"""

from typing import Final, NamedTuple

from dep2p.protocols.timing.steady_clock import EARLIEST_S

_ELAPSED_MS_MAX: Final = 2**40 - 2**36
"""A message number has 40 bits. A clock that would leave fewer than 2**36 of them is ignored."""


class FreshNumbers(NamedTuple):
    """New message numbers and epochs are above these."""

    seq: int = 0
    epoch: int = 0


def fresh_numbers(wall_us: int) -> FreshNumbers:
    """Return numbers above those of every earlier run that averaged under 1,000 messages, and one grant of a lock, a
    second in a partition."""
    elapsed_ms = wall_us // 1_000 - EARLIEST_S * 1_000
    return FreshNumbers(elapsed_ms, elapsed_ms // 1_000) if 0 < elapsed_ms <= _ELAPSED_MS_MAX else FreshNumbers()
