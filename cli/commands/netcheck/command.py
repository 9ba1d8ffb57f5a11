"""``dep2p netcheck``: who reaches whom, and what stands in the way."""

import time
from typing import Annotated

import typer

from dep2p.cli.commands.netcheck.text import report_text
from dep2p.cli.framework.command import Invocation, command
from dep2p.cli.framework.quantities import time_option
from dep2p.control.defaults import NETCHECK_TIMEOUT_S


def netcheck(
    run: Invocation,
    realm: Annotated[str | None, typer.Option("--realm", description="Check only this realm, by name or id.")] = None,
    timeout: Annotated[
        float,
        time_option("--timeout", "-t", help="Timeout for each step with each member.", min=0.1, max=60),
    ] = NETCHECK_TIMEOUT_S,
) -> None:
    """Check the network: how this node is reached, and how it reaches each member of its realms."""
    report = run.with_calls(lambda client: client.netcheck(realm=realm, timeout_s=timeout))
    if run.json:
        run.emit(report)
    else:
        run.print(report_text(report, time.time()))


def register(app: typer.Typer) -> None:
    """Add ``netcheck``."""
    command(
        app,
        "netcheck",
        examples=[
            ("dep2p netcheck", "the members of every realm"),
            ("dep2p netcheck --realm team --json", "one realm, as JSON"),
        ],
        notes="It connects to up to 64 members of each realm and asks each for its clock and its network report; a "
        "large message shows whether full-size packets get through. Each line is explained in "
        "docs/reference/netcheck.md.",
    )(netcheck)
