"""``dep2p queue message-size``: change the size of the largest message that a queue accepts."""

from typing import Annotated

import typer

from dep2p.cli.commands.queue.options import QueueArgument, QueueTarget, with_target
from dep2p.cli.framework.command import Invocation, command
from dep2p.cli.framework.errors import CliError
from dep2p.cli.framework.quantities import parse_bytes
from dep2p.cli.framework.render import byte_count
from dep2p.errors import Dep2pError
from dep2p.errors.outside_text import printable
lazy from dep2p.client import Client


@with_target
def message_size(
    run: Invocation,
    queue: QueueArgument,
    size: Annotated[str, typer.Argument(description="The size of the largest body, like 8M.", metavar="SIZE")],
    *,
    at: QueueTarget,
) -> None:
    """Change the size of the largest message that a queue accepts. Its messages and positions stay."""
    size_bytes = parse_bytes(size, "SIZE")
    if not size_bytes:
        raise CliError("SIZE is 0, so the queue would refuse every message: write it like 64k or 8M", "D1001")

    async def body(client: "Client") -> None:
        queues = await at.queues(client)
        await queues.set_message_size(queue, size_bytes)
        await warn_of_node_limit(run, client, size_bytes)

    run.with_calls(body)
    if run.json:
        run.emit({"queue": queue, "message_bytes_max": size_bytes})
    else:
        run.say(f"{printable(queue)} accepts messages of up to {byte_count(size_bytes)} from now on")


async def warn_of_node_limit(run: Invocation, client: "Client", size_bytes: int) -> None:
    """Warn if the command's daemon refuses messages of the size that a queue accepts."""
    try:
        limit = (await client.admin.bounds()).node.get("message_bytes_max")
    except Dep2pError:  # a token for queues alone may not read the limits, and the change is made
        return
    if isinstance(limit, int) and limit < size_bytes:
        run.warn(
            f"this daemon still refuses messages over {byte_count(limit)}: raise [limits] message_bytes_max to "
            f"{size_bytes} on it and on every member that carries them, and restart them"
        )


def register_message_size(queue: typer.Typer) -> None:
    """Add the command to the ``queue`` group."""
    command(
        queue,
        "message-size",
        examples=[("dep2p queue message-size jobs 8M", "")],
        notes="The nodes that carry such a message need a [limits] message_bytes_max that is as large. The command "
        "changes all partitions of a distributed queue, but only one copy of a capture: repeat it with --peer for "
        "the other copies.",
    )(message_size)
