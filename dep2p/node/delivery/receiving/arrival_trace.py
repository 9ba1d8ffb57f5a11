"""Writes the arrivals of reliable publishes to the trace."""

from dep2p.node.delivery.arrival import Arrival
from dep2p.node.pubsub.trace_sink import RouterTrace


def trace_arrival(trace: RouterTrace, arrival: Arrival, *, has_reader: bool) -> None:
    """Record a delivery now if this node reads or keeps the message, and otherwise when a program gets it."""
    if arrival.message.seqno == bytes(8):  # a job that a site has passed on has no id
        return
    if has_reader:
        trace.delivered_directly(arrival.message, arrival.author, way=arrival.job_of or None)
    else:
        trace.came_unread(arrival.message.id, arrival.author)
