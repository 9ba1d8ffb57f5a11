"""``dep2p realm leave`` refuses to leave a realm's members without an admin."""

import shlex

from dep2p.base.files.presence import exists
from dep2p.cli.framework.errors import CliError
from dep2p.errors import Dep2pError
from dep2p.errors.outside_text import printable
lazy from dep2p.calls.credentials import Realm
lazy from dep2p.client import Client
lazy from dep2p.config.loader import Config
lazy from dep2p.control.governance import is_last_admin
lazy from dep2p.identity import Identity
lazy from dep2p.node.realm.ledger.file import read_ledger
lazy from dep2p.protocols.realm.ledger.state import RealmLedger


async def refuse_last_admin(client: "Client", realm: str) -> None:
    """Raises :class:`CliError` when the daemon's node is the last admin of a realm that has other members."""
    ledger = await client.governance(realm).ledger()
    present = {each.peer for each in await client.members(realm) if each.state != "left"}
    if is_last_admin(ledger, (await client.status()).peer_id, present):
        raise _refusal(ledger.realm, is_governed=ledger.kind == "governed")


def refuse_last_admin_on_disk(config: "Config", realm: "Realm") -> None:
    """Do the same by the stored ledger, for a node that does not run."""
    path = config.data_dir / "members" / f"{realm.realm_id}.ledger"
    if not exists(path):  # also where only dep2p-client is installed, which cannot read one
        return
    ledger = RealmLedger(realm.realm_id, realm.charter_id)
    try:
        ledger.restore(read_ledger(path).entries)
        own = Identity.load(config.key_file).peer_id
    except OSError, Dep2pError, ValueError:
        return  # without its ledger or key the node is no admin
    members = ledger.listed()
    if len(members) > 1 and [peer for peer in members if ledger.is_admin(peer)] == [own]:
        raise _refusal(realm.name, is_governed=realm.charter_id is not None)


def _refusal(realm: str, *, is_governed: bool) -> CliError:
    name = printable(shlex.quote(realm))
    ending = ", and their certificates would expire" if is_governed else ""
    return CliError(
        f"this node is the last admin of the realm {name}",
        "D4010",
        cause=f"nobody could invite or remove members any more{ending}",
        tries=(
            f"dep2p realm admit PEER --role admin --realm {name}" + " --authority-key FILE" * is_governed,
            f"dep2p realm leave {name} --force",
        ),
    )
