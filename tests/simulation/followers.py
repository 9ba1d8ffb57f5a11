"""The worker of a channel that moves between the copies of a capture."""

import trio

from tests.simulation.moving_channel import CHANNEL
from tests.simulation.programs import User


class FollowingWorker(User):
    async def _connect(self):
        async def handle(job):
            await self._handle(job.body)

        async with self._new_process() as client:
            queues = await client.queues.find(self.actor.channel, channel=CHANNEL)
            options = {"mode": "fifo", "concurrency": 4} if self.actor.is_fifo else {}
            async with queues.consumer(self.actor.channel, CHANNEL, handle, from_start=True, **options):
                self._subscribed()
                await trio.sleep_forever()
