"""Records the acknowledged messages that a full backlog has dropped, so that `dep2p check` does not forget them."""

from typing import Final

import trio

from dep2p.api.control.losses import MQTT_MESSAGES, DataLoss
from dep2p.base.seams import threads
from dep2p.base.token_bucket import TokenBucket
from dep2p.protocols.mqtt.backlog import BrokerSpace
from dep2p.storage.losses import OnLoss

_CAUSE: Final = "their backlog had reached mqtt.backlog_bytes_max or mqtt.memory_bytes_max, or their site has left"


class DroppedMessages:
    """A client that stays away costs one write a minute."""

    def __init__(self, space: BrokerSpace, place: str, on_loss: OnLoss) -> None:
        self._space = space
        self._place = place
        self._on_loss = on_loss
        self._writes = TokenBucket(1 / 60, burst=20)

    async def record(self, *, is_last: bool = False) -> None:
        """Record the new drops."""
        count = self._space.unrecorded_drops
        if count and (is_last or not self._writes.take(trio.current_time())):
            loss = DataLoss(place=self._place, what=MQTT_MESSAGES, cause=_CAUSE, count=count)
            with trio.CancelScope(shield=True):
                await threads.run_sync(self._on_loss, loss)
            self._space.add_drops(-count)
