"""Counts the copies that a crowd shares as pending, while one of its awaited members has not returned.

An operator who is told that nothing is left retires the machine. Subscribers that were long away at a publish do not
count, since they may never return.
"""

from typing import Final

import trio
from msgspec import msgpack

from dep2p.base.limits import delivery_age_s
from dep2p.node.delivery.absent.subscribers import AbsentReaders
from dep2p.node.delivery.log.message_log import MessageLog
from dep2p.node.delivery.types import OutboxItem
from dep2p.protocols.delivery.records import decode_topic_record
from dep2p.types import PeerId

_NOTE: Final = "absent awaited "


class AwaitedCrowd:
    """The members of `Audience.crowd` that are still absent."""

    def __init__(self, log: MessageLog, absent: AbsentReaders) -> None:
        self._context = log.context
        self._absent = absent
        self._firsts: dict[PeerId, int] = {}
        """As `AbsentReaders.firsts`, which tells one absence of a member from its next."""
        self._version = -1

    def restore(self) -> None:
        """Load the members of the last run."""
        self._firsts = {PeerId(member): first for member, first in self._context.notes_under(_NOTE, int).items()}

    def _forget_returned(self) -> None:
        if self._version != self._absent.version:
            self._version = self._absent.version
            for member in [each for each, first in self._firsts.items() if self._absent.firsts.get(each) != first]:
                del self._firsts[member]
                self._context.note(_NOTE + member, None)

    def add(self, members: frozenset[PeerId]) -> None:
        """Record the members for which the receipt of a new shared copy waits."""
        self._forget_returned()
        for member in sorted(members.difference(self._firsts)):
            if (first := self._absent.firsts.get(member)) is not None:
                self._firsts[member] = first
                self._context.note(_NOTE + member, msgpack.encode(first))

    @property
    def backlog(self) -> int:
        """How many shared copies are pending."""
        self._forget_returned()
        return self._absent.lane.backlog if self._firsts else 0

    def listed(self) -> list[OutboxItem]:
        """Return the oldest pending copy, which stands for all."""
        if not (backlog := self.backlog) or (first := self._absent.lane.core.oldest) is None:
            return []
        size_bytes, age_s = len(decode_topic_record(first.body).data), trio.current_time() - first.created_s
        why = f"its subscribers are offline, and share one copy ({len(self._firsts):,} are awaited)"
        ttl_s = first.ttl_s or delivery_age_s(self._context.limits)
        described = first.id, first.peer, first.name, first.topic, first.state, size_bytes
        return [OutboxItem(*described, tries=0, age_s=age_s, last_error=why, backlog=backlog, ttl_s=ttl_s)]

    async def flush(self) -> None:
        """Wait until the current copies have ended, or each awaited member has them in a lane of its own."""
        if not self.backlog:
            return
        lane = self._absent.lane

        async def until_returned() -> None:
            while self.backlog or lane.pins:
                await lane.came.wait()
            nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(until_returned)
            await lane.flush()
            nursery.cancel_scope.cancel()
