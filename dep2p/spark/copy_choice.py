"""Finds the member whose copy of a capture a stream reads, if its options name none."""

import time
from collections.abc import Sequence
from contextlib import closing
from typing import NamedTuple

from msgspec.structs import replace

from dep2p.errors import Dep2pError, QueueNotFoundError
from dep2p.protocols.queues.admin import DescribeQueue
from dep2p.spark.connection import QueueConnection
from dep2p.spark.copies import CaptureCopy, CaptureProgress
from dep2p.spark.options import ConnectorOptions


class _CopyRank(NamedTuple):
    has_the_offsets: bool
    has_the_topics: bool
    is_caught_up: bool


def choose_copy(
    options: ConnectorOptions, log: int | None, progress: CaptureProgress | None, *, is_first: bool
) -> str | None:
    """Return the member to read, or None for the daemon itself. ``log``: that of the stream's offsets.

    The daemon's own queue comes first, unless the position holds only in another log. A move costs a pass over the new
    copy, so among other members the stream stays where it is. Raises the errors of a call to the queue.
    """
    started_s = time.monotonic()
    with closing(QueueConnection(options, is_first=is_first)) as daemon:
        while True:
            errors: list[Dep2pError] = []
            try:
                own = _own_copy(daemon)
            except QueueNotFoundError as error:
                errors.append(error)
            else:
                if progress or not own.topics or log in (None, own.log):
                    return None
                ranks = _ranked(daemon, own.others, log, own.topics, errors)
                return next((peer for peer, rank in ranks.items() if rank.has_the_offsets), None)
            known = progress.hosts if progress else ()
            if ranks := _ranked(daemon, known, log, progress.topics if progress else "", errors):
                return max(ranks, key=ranks.__getitem__)
            if progress is None and all(isinstance(each, QueueNotFoundError) for each in errors):
                daemon.ask(DescribeQueue(queue=options.queue))  # raises, unless a member has a queue without copies
                return None
            daemon.pause(started_s, errors[-1])


def is_elsewhere(daemon: QueueConnection) -> bool:
    """Whether the daemon passes calls about the queue on to another member, because it has none of that name."""
    hosts = daemon.hosts()
    return bool(hosts) and not any(each.is_here for each in hosts)


def _own_copy(daemon: QueueConnection) -> CaptureCopy:
    """Raises QueueNotFoundError also if the daemon would ask the name's owner, since another copy may be better."""
    if is_elsewhere(daemon):
        raise QueueNotFoundError(f"this node has no copy of the capture {daemon.options.queue!r}")
    return CaptureCopy(daemon)


def _ranked(
    daemon: QueueConnection, known: Sequence[str], log: int | None, topics: str, errors: list[Dep2pError]
) -> dict[str, _CopyRank]:
    """Return the other members that answer with a capture of the queue's name. Add the failures to ``errors``."""
    is_up: dict[str, bool] = {each.host: each.is_up for each in daemon.hosts() if not each.is_here}
    ranks: dict[str, _CopyRank] = {}
    for peer in sorted(dict.fromkeys([*is_up, *known]), key=lambda each: not is_up.get(each)):
        if ranks and not is_up.get(peer, True):
            continue
        try:
            with closing(QueueConnection(replace(daemon.options, peer=peer, retry_timeout_ms=0))) as connection:
                copy = CaptureCopy(connection)
        except Dep2pError as error:
            errors.append(error)
            continue
        if copy.topics:
            ranks[peer] = _CopyRank(copy.log == log, copy.topics == topics, copy.is_caught_up)
            if copy.log == log:
                break
    return ranks
