"""The relay of an app's outbox, of a node: see `dep2p.calls.app_outbox.app_outbox`."""

from pathlib import Path

from dep2p.calls.queues.relay import BaseOutboxRelay
from dep2p.node.queues.public.broker import QueueBroker
from dep2p.node.queues.public.trio_library import TRIO


class OutboxRelay(BaseOutboxRelay):
    """An outbox relay, created by ``queues.relay(…)``. It runs until its ``async with`` block ends."""

    def __init__(self, broker: QueueBroker, address: str | Path, *, table: str, poll_s: float) -> None:
        super().__init__(TRIO, broker, address, table=table, poll_s=poll_s)
