"""``dep2p events``: events of the node, one JSON object per line."""

from datetime import UTC, datetime
from typing import Annotated

import typer

from dep2p.cli.framework.closed_output import until_output_closes
from dep2p.cli.framework.command import Invocation, command, feed_fields
from dep2p.errors.outside_text import printable
lazy from dep2p.client import Client, FeedInterrupted, FeedResumed
lazy from dep2p.client.models import Event
lazy from dep2p.topic_types import Lagged


def events(
    run: Invocation,
    types: Annotated[
        list[str] | None,
        typer.Option("--type", description="Only events of this kind; may be repeated.", metavar="KIND"),
    ] = None,
    count: Annotated[
        int | None, typer.Option("--count", "-n", description="Exit after this many events.", ge=1)
    ] = None,
) -> None:
    """Print connection and membership events as JSON, one object per line."""

    async def body(client: "Client") -> None:
        seen = 0
        async with client.events(types or ()) as stream:
            run.say("waiting for events; press Ctrl-C to stop")
            with until_output_closes():
                async for event in stream:
                    if isinstance(event, FeedInterrupted | FeedResumed):
                        if not run.json:  # else `run` prints it
                            run.emit(feed_fields(event))
                        continue
                    if isinstance(event, Lagged):
                        run.emit({"lagged": event.count})
                        continue
                    run.emit(_line(event))
                    seen += 1
                    if seen == count:
                        return

    run.with_client(body)


def _line(event: "Event") -> dict[str, object]:
    when = datetime.fromtimestamp(event.time_s, UTC).isoformat(timespec="milliseconds")
    fields = {key: printable(value) if isinstance(value, str) else value for key, value in event.fields.items()}
    return {"id": event.id, "kind": event.kind, "time": when, "time_s": event.time_s} | fields


def register(app: typer.Typer) -> None:
    """Add ``events``."""
    command(
        app,
        "events",
        waits=True,
        examples=[
            ("dep2p events", "everything"),
            ("dep2p events --type member_up --count 1", "waits until a member comes up"),
        ],
        notes="Kinds: peer_connected, peer_disconnected, peer_discovered, member_joined, member_up, member_down, "
        "member_left, member_expired, member_removed, member_changed.",
    )(events)
