"""``dep2p queue receive``, ``ack`` and ``invisible``: receive and acknowledge messages by separate commands."""

import os
from typing import Annotated, Final

import typer

from dep2p.cli.commands.queue.options import (
    ChannelArgument,
    FollowOption,
    QueueArgument,
    QueueTarget,
    message_fields,
    with_target,
    with_target_to_use,
)
from dep2p.cli.framework.command import Invocation, command
from dep2p.cli.framework.payloads import show_payload
from dep2p.cli.framework.quantities import parse_seconds
from dep2p.cli.framework.render import byte_count, duration
from dep2p.errors import NotInFlightError
from dep2p.errors.codes import EXIT_FAILED, EXIT_OK
from dep2p.errors.outside_text import printable
lazy from dep2p.client import Client
lazy from dep2p.protocols.queues.admin import ReceivedMessage

_AWAY_S: Final = 30.0
"""How long `receive` waits for a daemon that goes down during the command."""
HandlesArgument = Annotated[
    list[str], typer.Argument(description="Handles as printed by `receive`.", metavar="HANDLE...")
]
HandleArgument = Annotated[str, typer.Argument(description="The handle as printed by `receive`.", metavar="HANDLE")]
TimeArgument = Annotated[
    str,
    typer.Argument(
        description="How long to hide it from now, like 30, 10m or 2h; 0 releases it immediately.", metavar="TIME"
    ),
]


@with_target_to_use
def receive(
    run: Invocation,
    queue: QueueArgument,
    channel: ChannelArgument,
    count: Annotated[int, typer.Option("--count", "-n", description="Maximum number of messages.", ge=1, le=32)] = 1,
    wait: Annotated[
        str, typer.Option("--wait", description="How long to wait for a message, at most 20 s.", metavar="TIME")
    ] = "10",
    invisible: Annotated[
        str, typer.Option("--invisible", description="How long they are hidden from other consumers.", metavar="TIME")
    ] = "60",
    from_start: Annotated[
        bool,
        typer.Option(
            "--from-start", description="If the channel is new, also deliver the messages that are already stored."
        ),
    ] = False,
    fifo: Annotated[
        bool,
        typer.Option(
            "--fifo",
            description="Deliver a key's next message only after the previous one is acknowledged; makes the channel "
            "exclusive.",
        ),
    ] = False,
    attempt_id: Annotated[
        str,
        typer.Option(
            "--attempt-id",
            description="Repeating the command with the same ID returns the same messages while they are held.",
            metavar="ID",
        ),
    ] = "",
    follow: FollowOption = False,
    raw: Annotated[bool, typer.Option("--raw", description="Write only the raw message bytes.")] = False,
    *,
    at: QueueTarget,
) -> int:
    """Receive messages, each with a handle for acknowledging it."""
    wait_s, invisible_s = parse_seconds(wait, "--wait"), parse_seconds(invisible, "--invisible")

    async def body(client: "Client") -> list["ReceivedMessage"]:
        consumer = (await at.queues_to_consume(client, channel if follow else None)).simple_consumer(queue, channel)
        # With an attempt id, the call may be made again when its answer is lost.
        attempt = attempt_id or (os.urandom(8).hex() if run.reconnect else "")
        return await consumer.receive(
            count, wait_s=wait_s, invisible_s=invisible_s, attempt_id=attempt, from_start=from_start, exclusive=fifo
        )

    run.call_reconnect_s = _AWAY_S
    messages = run.with_client(body)
    for message in messages:
        if run.json:
            run.emit(message_fields(message, message.body))
            continue
        notes = [f"attempt {message.attempts}"] if message.attempts > 1 else []
        notes += [f"key {printable(message.key)}"] if message.key else []
        left = duration(message.invisible_s)
        run.say("  ".join([message.handle, byte_count(len(message.body)), *notes, f"hidden for {left}"]))
        show_payload(run, message.body, raw=raw, nul=False)
    if not messages:
        run.say("no message arrived")
    return EXIT_OK if messages else EXIT_FAILED


@with_target
def ack(
    run: Invocation,
    queue: QueueArgument,
    channel: ChannelArgument,
    handles: HandlesArgument,
    *,
    at: QueueTarget,
) -> int:
    """Acknowledge received messages, which durably marks them as finished."""

    async def body(client: "Client") -> tuple[str, ...]:
        try:
            await (await at.queues_to_consume(client)).simple_consumer(queue, channel).ack(*handles)
        except NotInFlightError as error:
            return error.handles
        return ()

    refused = run.with_calls(body)
    if run.json:
        run.emit({"acknowledged": len(handles) - len(refused), "refused": refused})
    for handle in refused:
        run.warn(f"{printable(handle)} is no longer held: it timed out, or is already finished")
    return EXIT_FAILED if refused else EXIT_OK


@with_target
def invisible(
    run: Invocation,
    queue: QueueArgument,
    channel: ChannelArgument,
    handle: HandleArgument,
    time: TimeArgument,
    *,
    at: QueueTarget,
) -> None:
    """Change how long a received message is hidden from other consumers."""
    seconds = parse_seconds(time, "TIME")

    async def body(client: "Client") -> float:
        return (
            await (await at.queues_to_consume(client)).simple_consumer(queue, channel).change_invisible(handle, seconds)
        )

    left_s = run.with_calls(body)
    if run.json:
        run.emit({"handle": handle, "invisible_s": left_s})
    elif left_s:
        run.say(f"hidden for {duration(left_s)}")
    else:
        run.say("other consumers can receive it now")


def register_receive(queue: typer.Typer) -> None:
    """Add the three commands to the ``queue`` group."""
    command(
        queue,
        "receive",
        examples=[
            ("dep2p queue receive jobs workers", "one message, or exit status 1 after 10 s"),
            (
                "dep2p queue receive jobs workers -n 10 --invisible 10m --json",
                "up to ten messages, hidden for ten minutes",
            ),
            ("dep2p queue receive orders billing --fifo --attempt-id run-17", "in order by key; safe to repeat"),
        ],
        notes="A received message is hidden from other consumers for its invisible time, even if this command dies. "
        "Then it is delivered again; after the queue's max_attempts it becomes a dead letter. If the daemon restarts "
        "while the command is waiting, the command retries for up to 30 s, unless --no-reconnect is given.",
    )(receive)
    command(queue, "ack", examples=[("dep2p queue ack jobs workers 0000010000000001-1", "")])(ack)
    command(
        queue,
        "invisible",
        examples=[
            ("dep2p queue invisible jobs workers 0000010000000001-1 10m", "ten more minutes"),
            ("dep2p queue invisible jobs workers 0000010000000001-1 0", "releases the message"),
        ],
    )(invisible)
