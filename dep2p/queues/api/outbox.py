"""The relay of an app's outbox, of a node: see `dep2p.sql.app_outbox`."""

from pathlib import Path

from dep2p.queue_clients.relay import BaseOutboxRelay
from dep2p.queues.api.broker import QueueBroker
from dep2p.queues.api.trio_library import TRIO


class OutboxRelay(BaseOutboxRelay):
    """Made by ``queues.relay(…)``; works as long as its ``async with`` block."""

    def __init__(self, broker: QueueBroker, address: str | Path, *, table: str, poll_s: float) -> None:
        super().__init__(TRIO, broker, address, table=table, poll_s=poll_s)
