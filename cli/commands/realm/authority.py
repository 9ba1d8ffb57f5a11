"""``dep2p realm authority``: replace the keys that govern a realm."""

import sys
from pathlib import Path
from typing import Annotated, Final

import typer

from dep2p.base.files.bounded_files import read_text
from dep2p.cli.commands.realm.options import load_authority_key
from dep2p.cli.framework.command import Invocation, command, group
from dep2p.cli.framework.errors import CliError
from dep2p.cli.framework.payloads import RealmOption
from dep2p.cli.framework.quantities import parse_seconds
from dep2p.cli.framework.render import duration
lazy from dep2p.identity import Identity
lazy from dep2p.protocols.realm.ledger.proposal import AuthorityProposal

_PROPOSAL_BYTES_MAX: Final = 4_194_304

KeyFileArgument = Annotated[Path, typer.Argument(description="The key file.", metavar="FILE")]


def new_key(run: Invocation, file: KeyFileArgument) -> None:
    """Create an authority key and print its id. Needs no daemon."""
    key = Identity.generate()
    key.save(file)
    if run.json:
        run.emit({"key": key.peer_id, "file": str(file)})
    else:
        run.print(key.peer_id)


def propose(
    run: Invocation,
    keys: Annotated[
        list[str], typer.Argument(description="The ids of all keys of the next authority.", metavar="KEY…")
    ],
    threshold: Annotated[
        int, typer.Option("--threshold", description="Number of keys that must sign the change after this one.")
    ] = 1,
    certificate_life: Annotated[
        str | None,
        typer.Option(
            "--certificate-life",
            description="How long certificates stay valid unless an admin renews them, 1h to 366d.",
            metavar="TIME",
        ),
    ] = None,
    realm: RealmOption = None,
) -> None:
    """Print a proposal for the next authority. Nothing changes yet."""
    life_s = None if certificate_life is None else parse_seconds(certificate_life, "--certificate-life")
    proposal = run.with_calls(
        lambda client: client.governance(realm).propose_authority(keys, threshold=threshold, certificate_life_s=life_s)
    )
    _print(run, proposal)


def sign(run: Invocation, file: KeyFileArgument) -> None:
    """Read a proposal from standard input, and print it with one more signature. Needs no daemon."""
    key = load_authority_key(file)
    try:
        signed = _read().signed(key)
    except ValueError:
        raise CliError("the proposal already has the maximum of 16 signatures: apply it", "D1001") from None
    _print(run, signed)


def apply(run: Invocation) -> None:
    """Read a signed proposal from standard input, and apply it."""
    proposal = _read()
    ledger = run.with_calls(lambda client: client.governance(proposal.realm_id).replace_authority(proposal))
    if run.json:
        run.emit(ledger)
    elif ledger.authority is not None:
        run.print(f"authority: {ledger.authority.threshold} of {', '.join(ledger.authority.keys)}")


def _read() -> "AuthorityProposal":
    try:
        return AuthorityProposal.parse(read_text(sys.stdin.buffer, _PROPOSAL_BYTES_MAX))
    except OSError as error:
        raise CliError(f"cannot read a proposal from standard input: {error.strerror}", "D1001") from None
    except ValueError as error:
        raise CliError(str(error), "D1001") from None


def _print(run: Invocation, proposal: "AuthorityProposal") -> None:
    if run.json:
        run.emit({"proposal": str(proposal), "keys": proposal.keys, "signed_by": proposal.signed_by})
        return
    run.print(str(proposal))
    run.say(f"realm {proposal.realm_id}\nnext authority: {proposal.threshold} of {', '.join(proposal.keys)}")
    run.say(
        f"certificates are valid for {duration(proposal.certificate_life_s)}; signatures: {len(proposal.signed_by)}"
    )


def register(realm: typer.Typer) -> None:
    """Add the group ``realm authority``."""
    sub = group(realm, "authority", "Replace the keys that govern a realm: propose, sign, apply.")
    command(sub, "new-key", examples=[("dep2p realm authority new-key spare.authority", "mode 0600")])(new_key)
    command(
        sub,
        "propose",
        examples=[("dep2p realm authority propose KEY1 KEY2 KEY3 --threshold 2 > change.txt", "any two of three")],
        notes="Any single key can appoint and remove admins. The threshold applies to changes of the authority itself.",
    )(propose)
    command(
        sub,
        "sign",
        examples=[("dep2p realm authority sign team.authority < change.txt > signed.txt", "shows what it signed")],
    )(sign)
    command(sub, "apply", examples=[("dep2p realm authority apply < signed.txt", "on any member")])(apply)
