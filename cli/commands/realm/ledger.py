"""``dep2p realm ledger|remove|rotate|admit|invites|withdraw``: who is a member, and on which terms."""

from dataclasses import replace
from datetime import UTC, datetime
from typing import Annotated, Final

import typer

from dep2p.cli.commands.realm.holdings import ForceOption, confirm_cutting_off, holdings_of
from dep2p.cli.commands.realm.options import (
    AuthorityKeyOption,
    MemberNameOption,
    RealmArgument,
    RightsOption,
    RoleOption,
    load_authority_key,
    member_terms,
)
from dep2p.cli.framework.command import Invocation, command
from dep2p.cli.framework.errors import CliError
from dep2p.cli.framework.payloads import RealmOption
from dep2p.cli.framework.placeholders import warn_of_placeholders
from dep2p.cli.framework.render import duration, peer_matches, short_peer, table
from dep2p.cli.framework.resolve import chosen_names, whole_peer_id
from dep2p.cli.framework.value_completion import BY_PARAMETER
from dep2p.errors.outside_text import one_line, printable
lazy from dep2p.base.text.member_names import is_member_name
lazy from dep2p.client import Client
lazy from dep2p.control.governance import CertifiedMember, LedgerReport
lazy from dep2p.control.holdings import may_cut_off
lazy from dep2p.protocols.realm.ledger.terms import rights_after
lazy from dep2p.protocols.rights.right_set import RightSet
lazy from dep2p.protocols.rights.roles import Role

MemberArgument = Annotated[
    str, typer.Argument(description="A member's name, peer id, or a part of the id.", metavar="PEER")
]

_ENDING_CHARS: Final = 4
"""The end of an id that tables print. It may look like a name, as ``p3wb`` does."""
_YEAR_9999_S: Final = 253_370_764_800.0
_NO_LEDGER: Final = "no ledger: anyone with the secret is a member until the first `dep2p realm rotate`"


def _read_ledger(run: Invocation, realm: str | None) -> "LedgerReport":
    ledger = run.with_calls(lambda client: client.governance(realm).ledger())
    if ledger.is_partial:
        run.warn("this node is a leaf, and holds only a part of the ledger: run this on a hub to see all of it")
    return ledger


def show_ledger(
    run: Invocation,
    realm: RealmArgument = None,
    full: Annotated[bool, typer.Option("--full", description="Print whole peer ids.")] = False,
) -> None:
    """Show the members with their roles and rights, the removals, the epoch and the authority."""
    ledger = _read_ledger(run, realm)
    if run.json:
        run.emit(ledger)
        return
    run.print(f"{printable(ledger.realm)}: {ledger.kind} realm")
    if not ledger.members:
        run.print("no member has sent the ledger yet: dep2p status shows why" if ledger.has_ledger else _NO_LEDGER)
        return
    epoch = "no epoch yet" if ledger.epoch is None else f"epoch {ledger.epoch} since {utc_minute(ledger.epoch_since_s)}"
    run.print(f"{epoch}; ledger {ledger.digest}")
    if (authority := ledger.authority) is not None:
        run.print(f"authority: {authority.threshold} of {', '.join(authority.keys)}")
        run.print(f"certificates are valid for {duration(authority.certificate_life_s)}")
    names = _names(ledger)
    rows = [
        [
            each.peer if full else short_peer(each.peer),
            each.name or "-",
            each.role + (" (conflict)" if each.has_conflict else ""),
            utc_minute(each.not_after_s) + ("" if each.is_valid else " (not valid)"),
            names.get(each.admitted_by) or short_peer(each.admitted_by),
            _rights(each),
        ]
        for each in ledger.members
    ]
    run.print("\n" + table(["MEMBER", "NAME", "ROLE", "UNTIL", "ADMITTED BY", "RIGHTS"], rows))
    rows = [
        [
            each.peer if full else short_peer(each.peer),
            each.name or "-",
            utc_minute(each.removed_s),
            names.get(each.removed_by) or short_peer(each.removed_by),
            one_line(each.reason) or "-",
        ]
        for each in ledger.removals
    ]
    if rows:
        run.print("\n" + table(["REMOVED", "NAME", "WHEN", "BY", "REASON"], rows))


def remove(
    run: Invocation,
    peer: MemberArgument,
    reason: Annotated[
        str, typer.Option("--reason", description="The reason to record in the ledger; the member sees it too.")
    ] = "",
    realm: RealmOption = None,
    authority_key: AuthorityKeyOption = None,
    force: ForceOption = False,
) -> None:
    """Remove a member permanently and rotate the key. Each node that learns of it disconnects the member."""
    key = None if authority_key is None else load_authority_key(authority_key)

    async def body(client: "Client") -> None:
        before = await client.governance(realm).ledger()
        found = await find_member(client, before, peer)
        confirm_cutting_off(run, await holdings_of(run, client, realm, [found]), force=force)
        after = await client.governance(realm).remove(found, reason=reason, authority=key)
        await _report(run, client, before, after, f"removed {found}")

    run.with_calls(body)


def rotate(
    run: Invocation,
    realm: RealmArgument = None,
    without: Annotated[
        list[str] | None,
        typer.Option(
            "--without",
            description="Remove this member; may be repeated.",
            metavar="PEER",
            autocompletion=BY_PARAMETER["peer"],
        ),
    ] = None,
    authority_key: AuthorityKeyOption = None,
    force: ForceOption = False,
) -> None:
    """Give all members a new key. Offline members get it from any other member when they return."""
    key = None if authority_key is None else load_authority_key(authority_key)

    async def body(client: "Client") -> None:
        before = await client.governance(realm).ledger()
        peers = [await find_member(client, before, text) for text in without or ()]
        confirm_cutting_off(run, await holdings_of(run, client, realm, peers), force=force)
        after = await client.governance(realm).rotate(without=peers, authority=key)
        await _report(run, client, before, after, "rotated" + (f" without {', '.join(peers)}" if peers else ""))

    run.with_calls(body)


def admit(
    run: Invocation,
    peer: MemberArgument,
    role: RoleOption = None,
    rights: RightsOption = None,
    all_rights: Annotated[
        bool, typer.Option("--all-rights", description="Grant all rights of its role, instead of the listed ones.")
    ] = False,
    name: MemberNameOption = None,
    realm: RealmOption = None,
    authority_key: AuthorityKeyOption = None,
    force: ForceOption = False,
) -> None:
    """Set the role, rights or name of a member, or add a node that the first rotation missed."""
    if rights and all_rights:
        raise CliError("give either --rights or --all-rights", "D1001")
    terms = member_terms(role, rights, name)
    warn_of_placeholders(run, rights)
    key = None if authority_key is None else load_authority_key(authority_key)

    async def body(client: "Client") -> None:
        before = await client.governance(realm).ledger()
        found = await find_member(client, before, peer)
        wanted, is_limited = terms, False
        if (member := next((each for each in before.members if each.peer == found), None)) is not None:
            old_role, old_rights = Role(member.role), RightSet(member.rights)
            new_role = terms.role or old_role
            wanted = replace(terms, role=new_role, rights=new_role.rights) if all_rights else terms
            new_rights = rights_after(wanted, old_role, old_rights)
            is_limited = not rights and new_role is not old_role and new_rights != new_role.rights
            if is_limited:  # a daemon of 0.16.0 would grant all rights of the role
                wanted = replace(wanted, rights=new_rights)
            change = old_rights.for_name(member.name), new_rights.for_name(member.name if name is None else name)
            if may_cut_off(*change):
                holdings = await holdings_of(run, client, realm, [found], change)
                confirm_cutting_off(run, holdings, force=force, is_removal=False)
        after = await client.governance(realm).admit(found, wanted, authority=key)
        if is_limited:
            run.warn("its rights were listed, and a new role adds none: --all-rights grants all of that role")
        now = [f"{e.role}, name {e.name or '-'}, rights {_rights(e)}" for e in after.members if e.peer == found]
        await _report(run, client, before, after, ": ".join([found, *now]))

    run.with_calls(body)


def list_invites(run: Invocation, realm: RealmArgument = None) -> None:
    """List the invites of all admins: open, used, expired or withdrawn."""
    ledger = _read_ledger(run, realm)
    if run.json:
        run.emit({"realm": ledger.realm, "invites": ledger.invites})
        return
    if not ledger.invites:
        run.say("no invites yet; create one with: dep2p realm invite" if ledger.has_ledger else _NO_LEDGER)
        return
    names = _names(ledger)
    rows = [
        [
            each.id,
            each.state + (" (bearer)" if each.is_bearer else ""),
            each.name or "-",
            each.role,
            utc_minute(each.expires_s),
            f"{len(each.used_by)}/{each.uses}",
            names.get(each.invited_by) or short_peer(each.invited_by),
            ", ".join(names.get(peer) or short_peer(peer) for peer in each.used_by[:3])
            + (" …" if each.used_by[3:] else "")
            or "-",
        ]
        for each in ledger.invites
    ]
    run.print(table(["INVITE", "STATE", "NAME", "ROLE", "EXPIRES", "USES", "CREATED BY", "USED BY"], rows))


def withdraw(
    run: Invocation,
    invite: Annotated[
        str, typer.Argument(description="The invite's id, or the member name that it assigns.", metavar="INVITE")
    ],
    realm: RealmOption = None,
) -> None:
    """Withdraw an invite. Nodes that already joined with it remain members."""

    async def body(client: "Client") -> None:
        after = await client.governance(realm).withdraw(invite)
        await _report(run, client, after, after, f"withdrew {printable(invite)}")

    run.with_calls(body)


async def find_member(client: "Client", ledger: "LedgerReport", text: str) -> str:
    """Return the one member of this realm that the text names. Raises :class:`CliError`."""
    if text == "self":
        return (await client.status()).peer_id
    exact = whole_peer_id(text) or next((each.peer for each in ledger.members if text and each.name == text), None)
    if exact is not None:
        return exact
    fitting = {peer for name, peer in await chosen_names(client, ledger.realm_id) if name == text}
    known = {each.peer for each in ledger.members} | {each.peer for each in await client.members(ledger.realm_id)}
    if text and not is_member_name(text):
        fitting |= {peer for peer in known if peer_matches(peer, text)}
    elif len(text) >= _ENDING_CHARS:  # a removal is final, so a misspelt name must not match an id by chance
        fitting |= {peer for peer in known if peer.endswith(text)}
    if len(fitting) == 1:
        return fitting.pop()
    if fitting:
        raise CliError(f"{printable(text)!r} matches {len(fitting)} members", "D4004", tries=("give more of the id",))
    tries = ("dep2p realm ledger", "give the full peer id")
    raise CliError(f"no known peer matches {printable(text)!r} in this realm", "D4001", tries=tries)


async def _report(run: Invocation, client: "Client", before: "LedgerReport", after: "LedgerReport", done: str) -> None:
    if run.json:
        run.emit(after)
        return
    run.print(done)
    run.say(f"epoch {after.epoch or '-'}; members: {len(after.members)}")
    if not before.has_ledger:
        run.warn("the secret and earlier invites no longer admit new nodes; check the members: dep2p realm ledger")
    warn_of_side_effects(run, before, after)
    connected = {each.peer for each in await client.peers()}
    if len(after.members) > 1 and not any(each.peer in connected for each in after.members):
        run.warn(
            "no member is connected, so only this node knows of the change: keep the daemon running until one connects"
        )


def warn_of_side_effects(run: Invocation, before: "LedgerReport", after: "LedgerReport") -> None:
    """Say which members and invites the removals between two ledgers affect."""
    removed = {each.peer for each in after.removals} - {each.peer for each in before.removals}
    vouched = [each.name or short_peer(each.peer) for each in after.members if each.admitted_by in removed]
    if vouched:
        run.warn(
            f"it had admitted {', '.join(vouched[:16])}{' …' if vouched[16:] else ''}: they remain members, so check "
            "them"
        )
    withdrawn = {each.id for each in after.invites if each.state == "withdrawn"}
    for invite in before.invites:
        if invite.state == "open" and invite.id in withdrawn:
            how = "knew" if removed.intersection(invite.used_by) else "had created"
            run.warn(f"it {how} the invite {invite.id}, which is now withdrawn: further devices need a new one")


def _names(ledger: "LedgerReport") -> dict[str, str]:
    names: dict[str, str] = {each.peer: each.name for each in ledger.members}
    for key in ledger.authority.keys if ledger.authority else ():
        names[key] = "(authority)"
    return names


def _rights(member: "CertifiedMember") -> str:
    is_default = list(member.rights) == Role(member.role).rights.to_wire()
    return "role default" if is_default else one_line(",".join(member.rights)) or "none"


def utc_minute(unix_s: float | None) -> str:
    """Return a time for a table."""
    return "-" if unix_s is None else datetime.fromtimestamp(min(unix_s, _YEAR_9999_S), UTC).strftime("%Y-%m-%d %H:%MZ")


def register(sub: typer.Typer) -> None:
    """Add these commands to the group ``realm``."""
    command(sub, "invites", examples=[("dep2p realm invites team", "with the members that used each")])(list_invites)
    command(sub, "withdraw", examples=[("dep2p realm withdraw laptop", "the invite created with --name laptop")])(
        withdraw
    )
    command(sub, "ledger", examples=[("dep2p realm ledger team", "nodes that agree show the same digest")])(show_ledger)
    command(
        sub,
        "admit",
        examples=[
            ("dep2p realm admit self --name desk", "a name for this node"),
            ("dep2p realm admit kiosk --role reader", "takes effect immediately"),
            ("dep2p realm admit server --role admin --authority-key team.authority", "in a governed realm"),
        ],
    )(admit)
    command(
        sub,
        "remove",
        examples=[("dep2p realm remove laptop --reason stolen --force", "also withdraws its invites")],
        notes="Removal is permanent for that peer id. The member keeps what it has read, and queues keep its messages. "
        "In an open realm without a ledger this is also the first rotation: see `dep2p realm rotate`.",
    )(remove)
    command(
        sub,
        "rotate",
        examples=[
            ("dep2p realm rotate team", "after the secret or an invite has leaked"),
            ("dep2p realm rotate team --without laptop", "and remove a member"),
        ],
        notes="The first rotation of an open realm records the nodes in `dep2p realm members` as its members; one that "
        "has been offline for over half a day may be missing. From then on, the secret, a passphrase and earlier "
        "invites no longer admit new nodes, and an admin's node rotates the "
        "key once a day.",
    )(rotate)
