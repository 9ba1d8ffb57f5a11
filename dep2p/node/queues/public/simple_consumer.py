"""A node's simple consumer: receive, ack and change_invisible, as thin calls without retries."""

from dep2p.calls.queues.simple_consumer import BaseSimpleConsumer


class SimpleConsumer(BaseSimpleConsumer):
    """A polling consumer, created by ``queue.simple_consumer(group)``. It is stateless: any task may call any method,
    and a message may be acknowledged by its handle through another consumer of this node."""
