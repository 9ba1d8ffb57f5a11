"""Commits that wrote nothing but one row of ``segments``. Everything raises ``sqlite3.Error``.

Each table that a commit changes costs a page in the log, so most commits of a capture leave ``partitions`` and
``tally`` as they are. Invariant: such rows follow their partition's ``last_seq`` without a gap, and the next commit
of any other kind counts them first. So after a crash they are exactly the rows above ``last_seq``.
"""

import sqlite3
from typing import Final, NamedTuple

from dep2p.storage.sqlite.schema import has_history
from dep2p.storage.sqlite.segments import NUMBERS_OF, SEGMENT_ITEMS, SEQ_BITS, SEQ_MASK, last_of, segment_ids, span

COMMITS_MAX: Final = 256
"""The most uncounted commits of a partition."""
_BEHIND: Final = (
    f"select partition, last_seq from partitions p where last_seq < {SEQ_MASK} and exists (select 1 from segments "
    f"where id > (p.partition << {SEQ_BITS} | p.last_seq) and id <= (p.partition << {SEQ_BITS} | {SEQ_MASK}))"
)


class Uncounted(NamedTuple):
    """What the row of one partition lacks."""

    last_seq: int = 0
    commits: int = 0
    items: int = 0
    body_bytes: int = 0

    def plus(self, last_seq: int, items: int, body_bytes: int) -> "Uncounted":
        """Return it with one more commit."""
        return Uncounted(last_seq, self.commits + 1, self.items + items, self.body_bytes + body_bytes)


def find_uncounted(db: sqlite3.Connection) -> dict[int, Uncounted]:
    """Return the uncounted commits of a file, by partition."""
    found: dict[int, Uncounted] = {}
    for partition, last_seq in db.execute(_BEHIND).fetchall() if has_history(db) else ():
        ids = segment_ids(partition, int(last_seq) + 1, int(last_seq) + COMMITS_MAX * SEGMENT_ITEMS)
        for row in db.execute(NUMBERS_OF, (*ids, COMMITS_MAX)):
            found[partition] = found.get(partition, Uncounted()).plus(last_of(row), *(span(*row) or (0, 0)))
    return found
