"""Which stored messages a channel reads together with one that has a priority. Pure.

A page would bring mostly other priorities, which leave the cache before their turn. Reading each message alone would
cost a round trip to a database server. So a read names the next messages of the same priority.
"""

from typing import Final

from dep2p.protocols.queues.partition_log import PartitionLog, Read
from dep2p.protocols.queues.range_set import Ranges

_NAMED_MAX: Final = 64
_DENSE_ITEMS: Final = 4
"""If one in so many stored messages has the priority, a page is cheaper."""
_WORST_BYTES: Final = 67_108_864
"""The most that a read may bring if each body has the largest size. The log knows only mean sizes of older ones."""


def narrowed(page: Read, log: PartitionLog, done: Ranges, message_bytes_max: int) -> Read:
    """Return the read to make instead of a page whose first message may have a priority."""
    priority = log.priorities.of(page.from_seq)
    if not priority:
        return page
    seq = page.from_seq
    seqs = [seq]
    while len(seqs) < _NAMED_MAX and 0 < (seq := log.priorities.next_with(priority, seq + 1)) <= log.visible:
        if (finished := done.around(seq)) is not None:
            seq = finished[1]
        else:
            seqs.append(seq)
    if len(seqs) == _NAMED_MAX and log.count(seqs[0], seqs[-1]) <= _DENSE_ITEMS * len(seqs):
        return page
    named: list[int] = []
    size = 0
    for seq in seqs[: max(1, min(page.items_max, _WORST_BYTES // message_bytes_max))]:
        if seq not in log.rows and not log.is_gone(seq) and size < page.bytes_max:
            named.append(seq)
            size += log.size_of(seq, seq)
    return page._replace(seqs=tuple(named)) if named[:1] == seqs[:1] else page
