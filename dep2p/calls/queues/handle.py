"""The methods of a queue's handle that node and client share."""

from collections.abc import Sequence
from typing import Unpack

from dep2p.base.arguments import checks_arguments, unchecked
from dep2p.base.encoding.bodies import Payload
from dep2p.calls.app_outbox.app_outbox import DEFAULT_TABLE, publish_in
from dep2p.protocols.queues.admin import PendingDeletion, QueueInfo
from dep2p.protocols.queues.clients.operations import BaseQueues
from dep2p.protocols.queues.options import MessageOptions


@checks_arguments
class BaseQueueHandle:
    """The calls of a broker with the name of one queue."""

    def __init__(self, queues: BaseQueues, name: str) -> None:
        self._broker = queues
        self.name = name

    @unchecked
    async def publish(self, body: Payload, *, timeout_s: float | None = None, **options: Unpack[MessageOptions]) -> str:
        """As :meth:`Queues.publish`."""
        if timeout_s is None and not options:  # by name, each argument is looked up and checked
            return await self._broker.publish(self.name, body)
        return await self._broker.publish(self.name, body, timeout_s=timeout_s, **options)

    @unchecked
    async def publish_many(
        self, bodies: Sequence[Payload], *, timeout_s: float | None = None, **options: Unpack[MessageOptions]
    ) -> list[str]:
        """As :meth:`Queues.publish_many`."""
        return await self._broker.publish_many(self.name, bodies, timeout_s=timeout_s, **options)

    def publish_in(
        self, connection: object, body: Payload, *, table: str = DEFAULT_TABLE, **options: Unpack[MessageOptions]
    ) -> None:
        """Publish when the connection's transaction commits: `dep2p.publish_in`."""
        publish_in(connection, self.name, body, table=table, **options)

    async def info(self) -> QueueInfo:
        """As :meth:`Queues.info`."""
        return await self._broker.info(self.name)

    async def pause(self, channel: str) -> None:
        """As :meth:`Queues.pause`."""
        await self._broker.pause(self.name, channel)

    async def pause_all(self) -> None:
        """As :meth:`Queues.pause_all`."""
        await self._broker.pause_all(self.name)

    async def resume(self, channel: str) -> None:
        """As :meth:`Queues.resume`."""
        await self._broker.resume(self.name, channel)

    async def resume_all(self) -> None:
        """As :meth:`Queues.resume_all`."""
        await self._broker.resume_all(self.name)

    async def empty(self, channel: str) -> int:
        """As :meth:`Queues.empty`."""
        return await self._broker.empty(self.name, channel)

    async def empty_all(self) -> int:
        """As :meth:`Queues.empty_all`."""
        return await self._broker.empty_all(self.name)

    async def delete(self, *, force: bool = False) -> list[PendingDeletion]:
        """As :meth:`Queues.delete`."""
        return await self._broker.delete(self.name, force=force)
