"""How the relay of an outbox finds that a queue for which rows wait has been created."""

import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, Protocol

from dep2p.calls.queues.async_library import AsyncLibrary
from dep2p.calls.queues.relay_flow import NumberedBroker
from dep2p.errors import Dep2pError, PartitionMovedError, QueueNotFoundError
from dep2p.protocols.queues.admin import AdminReply, AdminRequest
from dep2p.protocols.queues.operations.offsets import DescribeProducer
from dep2p.protocols.queues.wire.frames import PUBLISHER_BYTES, WireMessage

_LOOK_S: Final = 2.0
"""How often, and for how long, a relay asks for one of the missing queues."""


class OutboxRelayBroker(NumberedBroker, Protocol):
    """The broker of a relay, which also answers questions."""

    def ask[R: AdminReply](self, request: AdminRequest[R]) -> Awaitable[R]:
        """Carry out an administrative request."""
        ...


class MissingQueues:
    """Asks the broker, since trying the rows themselves would write to the app's database each time.

    ``names`` is `AppOutboxDatabase.missing`, and ``readmit`` lets the rows of one of them go.
    """

    def __init__(
        self,
        library: AsyncLibrary,
        broker: OutboxRelayBroker,
        names: dict[str, None],
        readmit: Callable[[str], Awaitable[None]],
    ) -> None:
        self._library = library
        self._broker = broker
        self._names = names
        self._readmit = readmit
        self._look_at_s = -math.inf

    async def look(self) -> None:
        """Ask for the queues in turn, until one is still missing. Raises only the database's errors."""
        while self._names and self._library.now() >= self._look_at_s:
            queue, exists = next(iter(self._names)), False
            self._names[queue] = self._names.pop(queue)
            with suppress(Exception), self._library.move_on_after(_LOOK_S):  # the other queues must go on
                await self._require(queue)
                exists = True
            if exists:
                await self._readmit(queue)
            else:
                self._look_at_s = self._library.now() + _LOOK_S

    async def readmits(self, queue: str) -> bool:
        """Whether earlier rows have waited for the queue, and now go first. Raises as a publish to it would."""
        if queue not in self._names:
            return False
        await self._require(queue)
        await self._readmit(queue)
        return True

    async def _require(self, queue: str) -> None:
        """Raises QueueNotFoundError. Of the requests that do, this one needs only the right to publish."""
        try:
            await self._broker.ask(DescribeProducer(queue=queue, publisher=bytes(PUBLISHER_BYTES).hex()))
        except PartitionMovedError:
            return
        except QueueNotFoundError:
            raise
        except Dep2pError:  # a distributed queue asks all its shards, and can take rows while one of them is away
            if not any(await self._broker.destinations(queue, [WireMessage(b"", b"")], is_stale=True)):
                raise
