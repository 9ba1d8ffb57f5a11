"""``dep2p losses``: the stored data that the node has lost."""

import time
from typing import Annotated

import typer

from dep2p.cli.framework.command import Invocation, command
from dep2p.errors.outside_text import one_line
lazy from dep2p.control.losses import DataLosses


def losses(
    run: Invocation,
    acknowledge: Annotated[bool, typer.Option("--acknowledge", description="Stop reporting these losses.")] = False,
) -> None:
    """List the accepted messages that the node has dropped, and what it has lost to damaged or missing files."""
    if acknowledge:
        found = run.with_transport(lambda transport: transport.ask("DELETE", "/v1/losses", DataLosses)).losses
    else:
        found = run.with_transport(lambda transport: transport.status()).losses
    for loss in found:
        if run.json:
            run.emit(loss)
        else:
            run.print(one_line(f"{time.strftime('%Y-%m-%d %H:%M:%S', time.localtime(loss.noticed_at_s))}  {loss.text}"))
    if not run.json and (acknowledge or not found):
        run.say("acknowledged" if found else "no known losses")


def register(app: typer.Typer) -> None:
    """Add ``losses``."""
    command(
        app,
        "losses",
        examples=[("dep2p losses", ""), ("dep2p losses --acknowledge", "after you have dealt with them")],
        notes="`dep2p status` and `dep2p check` report a loss, also after a restart, until you acknowledge it.",
    )(losses)
