"""The methods of a queue's handle that node and client share."""

import re
from collections.abc import Iterable, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from typing import Any, Unpack, overload

from dep2p.base.arguments import checks_arguments, unchecked
from dep2p.base.encoding.bodies import Payload
from dep2p.calls.app_outbox.app_outbox import DEFAULT_TABLE, publish_in
from dep2p.calls.queues.job_batch import BatchBroker, JobBatch, plan_batch, running_batch
from dep2p.calls.unentered import MustBeEntered
from dep2p.errors import AccessDeniedError, ProtocolError, QueueMessageNotFoundError
from dep2p.protocols.queues.admin import PendingDeletion, QueueInfo
from dep2p.protocols.queues.clients.operations import BaseQueues
from dep2p.protocols.queues.jobs import RANDOM_NAME_PATTERN
from dep2p.protocols.queues.operations.batches import CancelBatch, DeleteAnyBatch, ForgetBatch
from dep2p.protocols.queues.options import MessageOptions


@checks_arguments
class BaseQueueHandle:
    """The calls of a broker with the name of one queue."""

    def __init__(self, queues: BaseQueues, name: str, batch_broker: BatchBroker) -> None:
        self._broker = queues
        self._batch_broker = batch_broker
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

    @overload
    def submit_many(
        self,
        bodies: Iterable[Payload],
        *,
        name: str | None = None,
        channel: str | None = None,
        **options: Unpack[MessageOptions],
    ) -> AbstractAsyncContextManager[JobBatch[bytes]]: ...

    @overload
    def submit_many[T](
        self,
        bodies: Iterable[Payload],
        *,
        result_type: type[T],
        name: str | None = None,
        channel: str | None = None,
        **options: Unpack[MessageOptions],
    ) -> AbstractAsyncContextManager[JobBatch[T]]: ...

    @overload
    def submit_many(
        self,
        bodies: Iterable[Payload],
        *,
        result_type: object,
        name: str | None = None,
        channel: str | None = None,
        **options: Unpack[MessageOptions],
    ) -> AbstractAsyncContextManager[JobBatch[Any]]: ...

    def submit_many(
        self,
        bodies: Iterable[Payload],
        *,
        result_type: object = bytes,
        name: str | None = None,
        channel: str | None = None,
        **options: Unpack[MessageOptions],
    ) -> AbstractAsyncContextManager[JobBatch[Any]]:
        """Submit up to 1,000,000 jobs as a batch, and get the outcome of each as it ends::

            async with jobs.submit_many(files, name="scan", result_type=int) as batch:
                async for job in batch:
                    print(files[job.index], job.exception() or job.result())

        A result is what the handler of a ``consumer`` returns. ``channel`` names the workers' channel if the queue has
        several, and ``options`` are those of ``publish``. The call waits through outages of the broker.

        The broker keeps the outcomes until a block has yielded them all and ends without an error. Until then, the same
        member can repeat the call with the ``name``: it gets every outcome, no job runs again, and a warning gives the
        batch's age. Raises QueueExistsError for other bodies, headers, key or tags under that name, QueueNotFoundError,
        ChannelNotFoundError, MessageTooLargeError, and QueueMessageNotFoundError if the batch is deleted meanwhile.
        """
        plan = plan_batch(self.name, bodies, name, channel, result_type, options)
        return MustBeEntered(running_batch(self._batch_broker, plan), f"submit_many on {self.name!r}")

    @overload
    async def map(
        self,
        bodies: Iterable[Payload],
        *,
        name: str | None = None,
        channel: str | None = None,
        **options: Unpack[MessageOptions],
    ) -> list[bytes]: ...

    @overload
    async def map[T](
        self,
        bodies: Iterable[Payload],
        *,
        result_type: type[T],
        name: str | None = None,
        channel: str | None = None,
        **options: Unpack[MessageOptions],
    ) -> list[T]: ...

    @overload
    async def map(
        self,
        bodies: Iterable[Payload],
        *,
        result_type: object,
        name: str | None = None,
        channel: str | None = None,
        **options: Unpack[MessageOptions],
    ) -> list[Any]: ...

    async def map(
        self,
        bodies: Iterable[Payload],
        *,
        result_type: object = bytes,
        name: str | None = None,
        channel: str | None = None,
        **options: Unpack[MessageOptions],
    ) -> list[Any]:
        """Do as :meth:`submit_many`, wait for all jobs, and return their results in the order of the bodies.

        If a job has none, raises the first JobError, whose ``jobs`` has the outcomes of all.
        """
        plan = plan_batch(self.name, bodies, name, channel, result_type, options)
        async with running_batch(self._batch_broker, plan) as batch:
            jobs = sorted([job async for job in batch], key=lambda job: job.index)
        if (error := next(filter(None, (job.exception() for job in jobs)), None)) is None:
            return [job.result() for job in jobs]
        error.jobs = jobs
        raise error

    async def cancel_batch(self, name: str) -> None:
        """End the waiting jobs of one of this member's batches as ``dropped``, and stop its submitter's further ones.

        Jobs that workers hold may finish, but are not delivered again. The outcomes stay until they are read or
        deleted. Raises QueueMessageNotFoundError.
        """
        if not (await self._batch_broker.operate(CancelBatch(queue=self.name, batch=name))).was_known:
            raise QueueMessageNotFoundError(f"this member has no batch {name!r} in the queue {self.name!r}")

    async def delete_batch(self, name: str, *, submitter: str | None = None) -> None:
        """Delete a batch with its outcomes; its open jobs still run. Raises QueueMessageNotFoundError.

        Another member's batch needs the right to administer the queue. Members may choose the same name, so give the
        peer id of its ``submitter``, unless it was submitted without a name and so has a random one.
        """
        operate = self._batch_broker.operate
        if submitter is None and (await operate(ForgetBatch(queue=self.name, batch=name))).was_known:
            return
        request = DeleteAnyBatch(queue=self.name, batch=name, member=submitter or "")
        if submitter is not None:
            if not (await operate(request)).was_known:
                raise QueueMessageNotFoundError(f"{submitter} has no batch {name!r} in the queue {self.name!r}")
            return
        with suppress(AccessDeniedError, ProtocolError):  # no administrator, or a broker that is too old
            if re.fullmatch(RANDOM_NAME_PATTERN, name) and (await operate(request)).was_known:
                return
        raise QueueMessageNotFoundError(
            f"this member has no batch {name!r} in the queue {self.name!r}. For another member's, name its submitter"
        )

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
