"""The simple consumer: receive, ack and change_invisible, as thin calls without retries."""

from collections.abc import Awaitable
from typing import Protocol

from dep2p.base.arguments import checks_arguments
from dep2p.errors import NotInFlightError
from dep2p.protocols.queues.admin import (
    AckMessages,
    AdminReply,
    AdminRequest,
    ChangeInvisible,
    ReceivedMessage,
    ReceiveMessages,
)


class _Ask(Protocol):
    def __call__[R: AdminReply](self, request: AdminRequest[R], /) -> Awaitable[R]: ...


@checks_arguments
class BaseSimpleConsumer:
    """The calls on one channel."""

    def __init__(self, ask: _Ask, queue: str, channel: str) -> None:
        self.queue = queue
        self.channel = channel
        self._ask = ask

    async def receive(
        self,
        count: int = 16,
        *,
        wait_s: float = 10.0,
        invisible_s: float = 60.0,
        attempt_id: str = "",
        from_start: bool = False,
        exclusive: bool = False,
    ) -> list[ReceivedMessage]:
        """Return up to ``count`` (at most 32) available messages, or none if ``wait_s`` (at most 20) seconds pass
        first.

        Each message is hidden from other consumers for ``invisible_s`` (at most the queue's ``msg_timeout_max_s``). If
        the response is lost, repeat the call with the same ``attempt_id`` (any string of up to 64 characters): it
        returns those of the same messages that are still held. The channel is created if it does not exist. On a node,
        a cancelled receive without an ``attempt_id`` holds nothing: its messages go to other consumers, and no attempt
        is counted.

        ``exclusive``: the channel is exclusive, and delivers the next message of an order key once the previous one is
        acknowledged. In a queue with ``strict`` order, a message that was not acknowledged in time is redelivered
        before the next one.

        For a distributed queue, it returns the messages of the reachable nodes.

        Raises QueueNotFoundError, QueueExistsError (``exclusive`` does not match the channel), ``ValueError``
        (ProtocolError from another member, ControlError D1005 in a client) for a number that is out of range, and the
        errors of a request.
        """
        reply = await self._ask(
            ReceiveMessages(
                queue=self.queue,
                channel=self.channel,
                count=count,
                wait_s=wait_s,
                invisible_s=invisible_s,
                attempt_id=attempt_id,
                from_start=from_start,
                exclusive=exclusive,
            )
        )
        return list(reply.messages)

    async def ack(self, *messages: ReceivedMessage | str) -> None:
        """Acknowledge messages (or their handles); the acknowledgement is durable when the call returns.

        Raises NotInFlightError, which lists the messages that had timed out (also in its ``handles``). For a
        distributed queue it can also raise the error of a request, which lists the handles whose node is unreachable.
        All other messages are still acknowledged.
        """
        handles = tuple(_handle(each) for each in messages)
        reply = await self._ask(AckMessages(queue=self.queue, channel=self.channel, handles=handles))
        if reply.refused:
            raise NotInFlightError(
                f"not held here any more, because they timed out or are already finished: {', '.join(reply.refused)}",
                reply.refused,
            )

    async def change_invisible(self, message: ReceivedMessage | str, invisible_s: float) -> float:
        """Redeliver a message ``invisible_s`` seconds from now (0: at once), unless it is acknowledged first.

        Returns the seconds granted, which the queue's ``msg_timeout_max_s`` limits, counted from when the message was
        received. Raises NotInFlightError.
        """
        reply = await self._ask(
            ChangeInvisible(queue=self.queue, channel=self.channel, handle=_handle(message), invisible_s=invisible_s)
        )
        return reply.invisible_s


def _handle(message: ReceivedMessage | str) -> str:
    return message if isinstance(message, str) else message.handle
