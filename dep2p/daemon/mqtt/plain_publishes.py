"""The plain publishes of MQTT messages, in order."""

from collections import Counter
from collections.abc import Mapping

import trio

from dep2p.base.flag import Flag
from dep2p.daemon.mqtt.uplink_patience import UplinkPatience
from dep2p.gossipsub.headers import MessageHeaders
from dep2p.node.pubsub.service import PubSub
from dep2p.protocols.timing.linger import BATCH_BYTES, linger_s

_Batch = tuple[list[str], list[bytes], list[MessageHeaders]]


class PlainPublishes:
    """Under load, collects the copies that no MQTT client waits for."""

    def __init__(self, pubsub: PubSub, origin: object, counts: Counter[str]) -> None:
        self._pubsub = pubsub
        self._origin = origin
        self._counts = counts
        self._held: _Batch = [], [], []
        self.patience: UplinkPatience = UplinkPatience()
        self._held_bytes = 0
        self._until_s = float("-inf")
        self._has_held = Flag(trio.Event)
        self._flushing = trio.StrictFIFOLock()

    @property
    def is_busy(self) -> bool:
        """Whether collected messages are not published yet."""
        return bool(self._held_bytes) or self._flushing.locked()

    async def publish(self, batch: _Batch, *, may_linger: bool) -> Mapping[int, Exception]:
        """Publish names, bodies and headers; return the errors by index. Those of collected messages are counted."""
        if may_linger and (self.is_busy or trio.current_time() < self._until_s):
            self._held[0].extend(batch[0])
            self._held[1].extend(batch[1])
            self._held[2].extend(batch[2])
            self._held_bytes += sum(
                len(name) + len(body) + each.size_bytes for name, body, each in zip(*batch, strict=True)
            )
            self._has_held.set()
            if self._held_bytes > BATCH_BYTES:
                await self.flush()
            return {}
        await self.flush()
        return await self._send(batch)

    async def _send(self, batch: _Batch) -> Mapping[int, Exception]:
        self._until_s = trio.current_time() + linger_s(len(batch[0]))
        with self.patience.for_bodies(batch[1]):
            return await self._pubsub.publish_batch(*batch, on_no_peers="ok", origin=self._origin)

    async def flush(self) -> None:
        """Publish what was collected. Call it before any other kind of publish."""
        if self.is_busy:
            async with self._flushing:
                batch, self._held, self._held_bytes = self._held, ([], [], []), 0
                self._counts["publishes_failed"] += len(await self._send(batch))

    async def run(self) -> None:
        """Serve until cancelled."""
        while True:
            await self._has_held.wait()
            await trio.sleep_until(self._until_s)
            self._has_held.clear()
            await self.flush()
