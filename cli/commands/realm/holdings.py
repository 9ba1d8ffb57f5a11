"""Before a member is removed or loses rights, names what only that member stores of the realm's queues."""

import sys
from collections.abc import Sequence
from typing import Annotated

import typer

from dep2p.cli.framework.command import Invocation
from dep2p.cli.framework.errors import CliError
from dep2p.cli.framework.render import short_peer
lazy from dep2p.client import Client
lazy from dep2p.control.holdings import cut_off_by
lazy from dep2p.protocols.rights.right_set import RightSet

ForceOption = Annotated[
    bool, typer.Option("--force", description="Go on although this cuts off a shard, a queue or a capture's only copy.")
]


async def holdings_of(
    run: Invocation,
    client: "Client",
    realm: str | None,
    peers: Sequence[str],
    change: "tuple[RightSet, RightSet] | None" = None,
) -> list[str]:
    """Return a sentence for each holding of these members, with the command that moves it.

    With ``change``, the old and the new rights, only for those that it cuts off.
    """
    sentences: list[str] = []
    for peer in peers:
        found = await client.governance(realm)._holdings(peer)  # pyright: ignore[reportPrivateUsage]
        if not found.has_answered:
            run.warn(f"{short_peer(peer)} does not answer, so it may store queues or shards of which nobody else knows")
        holdings = (found if change is None else cut_off_by(found, *change)).holdings
        sentences += [f"{short_peer(peer)} has {each.what}. To move it first: {each.command}" for each in holdings]
    return sentences


def confirm_cutting_off(run: Invocation, holdings: Sequence[str], *, force: bool, is_removal: bool = True) -> None:
    """Name the holdings. Raises :class:`CliError` or ``typer.Abort`` unless there are none, or the user agrees."""
    if holdings and not force and (run.json or not sys.stdin.isatty()):
        raise CliError(
            "the removal would cut off messages for good, so nobody was removed"
            if is_removal
            else "the new rights would cut off messages, so nothing was changed",
            "D1001",
            cause="; ".join(holdings),
            tries=("move them, and repeat this command", "add --force"),
        )
    for each in holdings:
        run.advise(each)
    question = f"Cut off these messages {'for good' if is_removal else 'while it lacks the rights'}?"
    if holdings and not force and not typer.confirm(question, err=True):
        raise typer.Abort
