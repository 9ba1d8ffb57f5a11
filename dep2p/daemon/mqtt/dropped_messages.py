"""Records the acknowledged messages that the broker has dropped, so that `dep2p check` does not forget them."""

import logging
from typing import Final

import trio

from dep2p.base.token_bucket import TokenBucket
from dep2p.control.losses import MQTT_MESSAGES
from dep2p.protocols.mqtt.backlog import BrokerSpace
from dep2p.storage.losses import DropRecorder, OnLoss

_logger = logging.getLogger("dep2p.daemon.mqtt")

_LIMITS: Final = "mqtt.backlog_bytes_max or mqtt.memory_bytes_max"
_CAUSES: Final = {
    "messages_dropped_backlog_full": f"a backlog in `dep2p mqtt clients` had reached {_LIMITS}",
    "messages_dropped_site_full": f"the backlog for another site had reached {_LIMITS}",
    "messages_dropped_site_gone": "their site has left, or did not return",
    "messages_dropped_session_expired": "their session expired, or the last client left their shared subscription",
    "messages_dropped_client_moved": "their client moved to another site, where it got only what was published later",
    "messages_dropped_by_operator": "they were given up with `dep2p mqtt end-session` or `dep2p outbox drop`",
    "messages_dropped_clock_set": "they expired because this machine's clock was set forward",
    "messages_dropped_late_start": "they expired while the daemon was off, or it started with a clock that was ahead",
    "messages_dropped_too_large": "they exceeded their receiver's maximum packet size",
    "messages_dropped_refused": "their client, or a broker at either end of a bridge, refused them",
    "messages_dropped_worker_gone": "their worker ended its session, and no other could take them, as at QoS 2",
    "messages_dropped_denied": "a client or a site lacked the right for them",
}


class DroppedMessages:
    """A client that stays away costs one write a minute."""

    def __init__(self, space: BrokerSpace, place: str, on_loss: OnLoss) -> None:
        self._space = space
        self._recorder = DropRecorder(place, MQTT_MESSAGES, on_loss)
        self._writes = TokenBucket(1 / 60, burst=20)
        self._lines = TokenBucket(1, burst=1_000)
        self._recording = trio.Lock()

    def name_client(self, client_id: str, count: int) -> None:
        """The losses add up by cause, so only the log says who lacks the messages."""
        if not self._lines.take(trio.current_time()):
            _logger.warning("the session of the MQTT client %r has ended; messages lost: %d", client_id, count)

    async def record(self, *, is_urgent: bool = False) -> None:
        """Record the new drops."""
        if self._space.unrecorded_drops and (is_urgent or not self._writes.take(trio.current_time())):
            with trio.CancelScope(shield=True):
                async with self._recording:
                    for counter, count in list(self._space.unrecorded_drops.items()):
                        if await self._recorder.record(_CAUSES.get(counter, counter), count):
                            self._space.add_drops(counter, -count)
