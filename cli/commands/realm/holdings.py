"""Before a member is removed, names what only that member stores of the realm's queues."""

import sys
from collections.abc import Sequence
from typing import Annotated

import typer

from dep2p.cli.framework.command import Invocation
from dep2p.cli.framework.errors import CliError
from dep2p.cli.framework.render import short_peer
lazy from dep2p.client import Client

ForceOption = Annotated[
    bool,
    typer.Option("--force", description="Remove a member although it has a shard, a queue or a capture's only copy."),
]


async def holdings_of(client: "Client", realm: str | None, peers: Sequence[str]) -> list[str]:
    """Return a sentence for each holding of these members, with the command that moves it."""
    return [
        f"{short_peer(peer)} has {each.what}. To move it first: {each.command}"
        for peer in peers
        for each in (await client.governance(realm)._holdings(peer)).holdings  # pyright: ignore[reportPrivateUsage]
    ]


def confirm_cutting_off(run: Invocation, holdings: Sequence[str], *, force: bool) -> None:
    """Name the holdings. Raises :class:`CliError` or ``typer.Abort`` unless there are none, or the user agrees."""
    if holdings and not force and (run.json or not sys.stdin.isatty()):
        raise CliError(
            "the removal would cut off messages for good, so nobody was removed",
            "D1001",
            cause="; ".join(holdings),
            tries=("move them, and repeat this command", "add --force"),
        )
    for each in holdings:
        run.advise(each)
    if holdings and not force and not typer.confirm("Cut off these messages for good?", err=True):
        raise typer.Abort
