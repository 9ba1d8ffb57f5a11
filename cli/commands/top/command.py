"""``dep2p top``: the dashboard's tables in a terminal."""

import os
import sys
from typing import Annotated

import typer
lazy import anyio

from dep2p.cli.framework.command import Invocation, command
from dep2p.cli.framework.quantities import time_option
lazy from dep2p.base.encoding.structs import FieldError, convert_fields
lazy from dep2p.cli.commands.top.screen import TopApp
lazy from dep2p.cli.commands.top.text import view_text
lazy from dep2p.client import Client, MonitorQuery, MonitorView
lazy from dep2p.config.values import nearest

_TABLES = (
    "members, peers, topics, queues, captures, readers, channels, dead-letters, outbox, backlogs, rooms, "
    "failed, services, sessions, streams, mqtt, mqtt-subscriptions, mqtt-sites, "
    "events, log, settings, realms, invites, removals, health"
)


def top(
    run: Invocation,
    table: Annotated[str, typer.Argument(description=f"One of: {_TABLES}.", metavar="[TABLE]")] = "members",
    words: Annotated[
        str, typer.Option("--filter", description="Show only rows that contain these words.", metavar="WORDS")
    ] = "",
    sort: Annotated[
        str,
        typer.Option(
            "--sort", description="Sort by this --json field; prefix it with - for descending order.", metavar="FIELD"
        ),
    ] = "",
    limit: Annotated[int, typer.Option("--limit", description="Rows per page.", ge=1, le=200)] = 50,
    interval: Annotated[float, time_option("--interval", help="Time between updates.", min=0.1)] = 2.0,
    once: Annotated[
        bool, typer.Option("--once", description="Print one view and exit; the default without a terminal.")
    ] = False,
    read_only: Annotated[bool, typer.Option("--read-only", description="Disable actions.")] = False,
) -> None:
    """Watch rates, members, topics and queues in the terminal; sort, filter and act on them."""

    if table not in _TABLES.split(", "):
        raise typer.BadParameter(f"unknown table {table!r}; {nearest(table, _TABLES.split(', '))}")
    try:
        query = convert_fields({"table": table, "filter": words, "sort": sort, "limit": limit}, MonitorQuery, "top")
    except FieldError as error:
        raise typer.BadParameter(str(error)) from None
    if once or run.json or not (sys.stdin.isatty() and sys.stdout.isatty()) or os.environ.get("TERM") == "dumb":
        view = run.with_client(lambda client: view_with_rates(client, query))
        if run.json:
            run.emit(view)
        else:
            run.print(view_text(view))
        return
    if not run.color:
        os.environ["NO_COLOR"] = "1"  # Textual has no other switch

    async def watch(client: "Client") -> None:
        # A missing daemon or a wrong field is a plain error, before the screen changes.
        await client.admin.monitor(query)
        app = TopApp(client, query, interval_s=interval, read_only=read_only)
        await app.run_async(mouse=False)
        if app.return_code:
            raise typer.Exit(app.return_code)

    run.with_client(watch)


async def view_with_rates(client: "Client", query: "MonitorQuery") -> "MonitorView":
    """Return the second of two views a second apart: a rate needs two readings."""
    await client.admin.monitor(query)
    await anyio.sleep(1.0)
    return await client.admin.monitor(query)


def register(app: typer.Typer) -> None:
    """Add ``top``."""
    command(
        app,
        "top",
        examples=[
            ("dep2p top", "press q to quit"),
            ("dep2p top queues --sort=-in_per_s", "the busiest queues first"),
            ("dep2p top peers --filter relayed --once", "one view, for a ticket"),
        ],
        notes="Keys: tab or 1 to 9 choose the table, enter opens a queue or topic, esc goes back, / filters, "
        "s sorts by "
        "the next column, S reverses, [ and ] turn the page, space freezes. On a row: p pauses, u resumes, r replays, "
        "d disconnects; each asks for confirmation. While the daemon is down, the last view stays on screen with its "
        "time.",
    )(top)
