"""Sets the limits of the queues of this node, and of their channels."""

from collections.abc import Callable
from dataclasses import replace

from dep2p.node.queues.broker.interfaces import EngineCore
from dep2p.protocols.queues.admin import Done
from dep2p.protocols.queues.flow.limits import DeliveryPace, PublishPace
from dep2p.protocols.queues.names import queue_of_shard
from dep2p.protocols.queues.operations.limits import LimitChannel, LimitQueue
from dep2p.protocols.queues.queue import Queue
from dep2p.protocols.queues.registry.changes import QueueChanges
from dep2p.protocols.queues.time_limit import allowing_command


async def set_limits(engine: EngineCore, namespace: str, request: LimitQueue | LimitChannel) -> Done:
    """Replace limits. Raises ChannelNotFoundError, and ``ValueError`` for a time that the queue does not allow."""

    def edit(queue: Queue) -> None:
        check_timeouts(queue, request)
        # Setting the same limits again, as programs do at each start, grants no new burst.
        if isinstance(request, LimitQueue):
            if request.msg_timeout_max_s is not None:
                queue.set_options(replace(queue.given, msg_timeout_max_s=request.msg_timeout_max_s))
            if queue.pace.limits != request.limits:
                queue.pace = PublishPace(request.limits)
            return
        channel = queue.channel(request.channel)
        if channel.pace.limits != request.limits:
            channel.pace = DeliveryPace(request.limits)

    def plan(changes: QueueChanges) -> Callable[[], None]:
        if isinstance(request, LimitQueue) and request.msg_timeout_max_s is not None:
            return changes.edit_option("msg_timeout_max_s", edit)
        return changes.edit(edit)

    await engine.change(namespace, request.queue, plan)
    return Done()


def check_timeouts(queue: Queue, request: LimitQueue | LimitChannel) -> None:
    """Raise ``ValueError`` if a request would leave a timeout above the queue's ``msg_timeout_max_s``."""
    if isinstance(request, LimitChannel):
        timeout_s, most_s = request.limits.msg_timeout_s or 0.0, queue.options.msg_timeout_max_s
        if timeout_s > most_s:
            name = queue_of_shard(queue.name) if queue.serves else queue.name
            raise ValueError(
                f"msg_timeout_s is {timeout_s:g}: the queue allows {most_s:g} (msg_timeout_max_s). Raise that with "
                f"{allowing_command(name, timeout_s, queue.namespace)}, which is all that long handlers need"
            )
    elif (wanted_s := request.msg_timeout_max_s) is not None:
        timeouts_s = {"the queue": queue.options.msg_timeout_s}
        for name, channel in queue.channels.items():
            timeouts_s[f"the channel {name!r}"] = channel.pace.limits.msg_timeout_s or 0.0
        for owner, timeout_s in timeouts_s.items():
            if wanted_s < timeout_s:
                raise ValueError(
                    f"msg_timeout_max_s is {wanted_s:g}: it must be at least the msg_timeout_s of {owner} "
                    f"({timeout_s:g})"
                )
