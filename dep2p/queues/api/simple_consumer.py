"""A node's simple consumer: receive, ack and change_invisible, as thin calls without retries."""

from dep2p.deprecated.hooks import has_old_names
from dep2p.queue_clients.simple_consumer import BaseSimpleConsumer


@has_old_names
class SimpleConsumer(BaseSimpleConsumer):
    """Made by ``queue.simple_consumer(group)``. It has no state: any of its calls may come from any task, and a message
    may be acknowledged through another consumer of this node, by its handle."""
