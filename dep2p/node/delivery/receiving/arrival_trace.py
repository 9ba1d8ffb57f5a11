"""Writes the arrival of each reliable publish to the trace once, however many copies of it come."""

from typing import Final

import trio
from cachetools import FIFOCache

from dep2p.node.delivery.arrival import Arrival
from dep2p.node.pubsub.trace_sink import RouterTrace

_TRACED_MAX: Final = 4_096


class ArrivalTrace:
    """Call its methods only while a trace is being written."""

    def __init__(self, trace: RouterTrace) -> None:
        self._trace = trace
        self._traced_as: FIFOCache[bytes, bytes] = FIFOCache(_TRACED_MAX)
        """The group for which each recent message was first traced, so that its other copies do not show as
        duplicates."""

    def delivered(self, arrival: Arrival) -> None:
        """Record that a reader here has the message, or that this node keeps it for one."""
        message, now = arrival.message, trio.current_time()
        if _has_id(arrival) and self._traced_as.setdefault(message.id, arrival.job_of) == arrival.job_of:
            self._trace.delivered_directly(message.id, message.topic, message.data, arrival.author, now)

    def came_unread(self, arrival: Arrival) -> None:
        """Record a message that has no reader here now. Its delivery is written when a program gets it."""
        if _has_id(arrival) and arrival.message.id not in self._traced_as:
            self._trace.came_unread(arrival.message.id, arrival.author)


def _has_id(arrival: Arrival) -> bool:
    """A job that a site has passed on has none."""
    return arrival.message.seqno != bytes(8)
