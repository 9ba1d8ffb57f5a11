"""Lets readers wait for a capturing queue's next message. One task reads for all, and wakes only those that get one."""

import math
from contextlib import suppress
from typing import Final

import trio
from msgspec import Struct, field

from dep2p.base.flag import Flag
from dep2p.base.topic_patterns import has_wildcard, matcher
from dep2p.errors import StoreError
from dep2p.node.history.capture.envelope import captured_envelope, describe
from dep2p.node.history.capture.recording.log_loader import LogLoader
from dep2p.protocols.queues.queue import Queue

_RETRY_S: Final = 1.0
"""The pause after which the task looks again without a new message, since its last read may have failed."""


class _Waiter(Struct, eq=False):
    topic: str
    after: int
    """The offset up to which the log has nothing for it. It rises while the reader waits."""
    woken: trio.Event = field(default_factory=trio.Event)


class WaitingReads:
    """The readers that have reached the end of the log."""

    def __init__(self, queue: Queue, loader: LogLoader) -> None:
        self._queue = queue
        self._log = queue.logs[queue.partition_ids[0]]
        self._loader = loader
        self._waiters: dict[_Waiter, None] = {}
        self._has_news = Flag(trio.Event)
        self.watched: int = self._log.visible
        """The offset up to which the task has looked. A reader before it must search for itself, and not wait."""
        self.is_draining: bool = False
        """Whether the node stops, so that no reader waits any more."""

    async def wait(self, topic: str, after: int, deadline_s: float) -> int:
        """Wait for a matching message or the deadline; return the offset up to which nothing matches."""
        waiter = _Waiter(topic, after)
        self._waiters[waiter] = None
        if after < self._log.visible:
            self._has_news.set()
        try:
            with trio.move_on_at(-math.inf if self.is_draining else deadline_s):
                await waiter.woken.wait()
        finally:
            del self._waiters[waiter]
        return waiter.after

    def note_commit(self) -> None:
        """Have the task look at the log's new messages."""
        self._has_news.set()

    def drain(self) -> None:
        """End all waits, also later ones."""
        self.is_draining = True
        for waiter in self._waiters:
            waiter.woken.set()

    async def run(self) -> None:
        """Wake readers until cancelled."""
        while True:
            with trio.move_on_after(_RETRY_S):
                await self._has_news.wait()
            self._has_news.clear()
            with suppress(StoreError):  # the engine reports a store that fails
                await self._wake()

    async def _wake(self) -> None:
        while self.watched < self._log.visible:
            if all(waiter.topic == self._queue.options.capture for waiter in self._waiters):  # topics do not matter
                self.watched = self._log.visible
                for waiter in self._waiters:
                    if waiter.after < self.watched:
                        waiter.woken.set()
                return
            messages, end = await self._loader.scan(self.watched)
            topics = {describe(envelope)[0] for message in messages if (envelope := captured_envelope(message))}
            for waiter in self._waiters:
                if waiter.after >= end or waiter.woken.is_set():
                    continue
                wanted = waiter.topic
                if wanted in topics or (has_wildcard(wanted) and any(map(matcher(wanted), topics))):
                    waiter.woken.set()
                else:
                    waiter.after = end
            self.watched = end
