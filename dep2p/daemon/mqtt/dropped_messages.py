"""Records the acknowledged messages that a full backlog has dropped, so that `dep2p check` does not forget them."""

from collections import Counter
from typing import Final

import trio

from dep2p.api.control.losses import MQTT_MESSAGES, DataLoss
from dep2p.base.seams import threads
from dep2p.base.token_bucket import TokenBucket
from dep2p.storage.losses import OnLoss

_CAUSE: Final = "their backlog had reached mqtt.backlog_bytes_max or mqtt.memory_bytes_max"


class DroppedMessages:
    """Follows the broker's counters. A client that stays away costs one write a minute."""

    def __init__(self, counts: Counter[str], place: str, on_loss: OnLoss) -> None:
        self._counts = counts
        self._place = place
        self._on_loss = on_loss
        self._recorded = self._total()
        self._writes = TokenBucket(1 / 60, burst=20)

    def _total(self) -> int:
        return self._counts["messages_dropped_backlog_full"] + self._counts["messages_dropped_site_full"]

    async def record(self, *, is_last: bool = False) -> None:
        """Record the new drops."""
        count = self._total() - self._recorded
        if count and (is_last or not self._writes.take(trio.current_time())):
            self._recorded += count
            loss = DataLoss(place=self._place, what=MQTT_MESSAGES, cause=_CAUSE, count=count)
            with trio.CancelScope(shield=True):
                await threads.run_sync(self._on_loss, loss)
