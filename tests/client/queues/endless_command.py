"""The worker of `queue consume --exec`, with a command that never ends by itself."""

from collections import Counter
from types import SimpleNamespace

import trio

from dep2p import Backoff
from dep2p.cli.commands.queue.worker import CommandWorker, WorkerPlan


class EndlessCommand(CommandWorker):
    def __init__(self, messages):
        plan = WorkerPlan(command=(), jobs=1, retry=Backoff(0, 0), reject_status=None, timeout_s=900, drain_timeout_s=0)
        super().__init__(SimpleNamespace(warn=lambda _text: None), plan, messages, Counter())
        self.began, self.ended = trio.Event(), trio.Event()

    async def _watch(self, _signals):
        await trio.sleep_forever()

    async def _run_command(self, _message, _output):
        self.began.set()
        try:
            await trio.sleep_forever()
        finally:
            self.ended.set()
