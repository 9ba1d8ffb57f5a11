"""Looks at the channels of one engine for stalls, while any has a consumer."""

import trio

from dep2p.node.queues.broker.interfaces import EngineCore
from dep2p.protocols.queues.stalls import LOOK_S, StallClock, signs_of


class StallWatch:
    """It looks by itself, so that `dep2p check` gives the same answer however often it is asked."""

    def __init__(self, engine: EngineCore) -> None:
        self.clock: StallClock = StallClock()
        self._engine = engine
        self._is_running = False

    def start(self) -> None:
        """Watch from now on: there is a new consumer."""
        if not self._is_running:
            self._is_running = self._engine.start_soon(self._run, "watching for stalled jobs")

    async def _run(self) -> None:
        try:
            has_consumers = True
            while has_consumers:
                await trio.sleep(LOOK_S)
                queues = self._engine.registry.queues.values()
                used = [each for each in queues if any(channel.consumers for channel in each.channels.values())]
                self.clock.observe(self, [sign for queue in used for sign in signs_of(queue)], self._engine.now())
                has_consumers = bool(used)
        finally:
            self._is_running = False
