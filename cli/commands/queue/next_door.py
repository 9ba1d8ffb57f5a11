"""Where else a queue is: a node has local queues and the queues of each realm, and a command looks at one of these."""

from contextlib import suppress
from shlex import quote

from dep2p.errors import Dep2pError
lazy from dep2p.client import Client


async def queues_next_door(
    client: "Client", realm: str | None, queue: str | None = None
) -> dict[str | None, list[str]]:
    """Return the names of the queues outside ``realm``, or only ``queue``, by their realm. None stands for local."""
    places: list[str | None] = [] if realm is None else [None]
    with suppress(Dep2pError):  # a token that may not list realms
        joined = await client.realms()
        places += [each.name for each in joined if realm is None or not _is_named(realm, each.name, each.realm_id)]
    found: dict[str | None, list[str]] = {}
    for place in places:
        names: set[str] = set()
        with suppress(Dep2pError):
            names |= {each.name for each in await client.queues.select(place).listing()}
            if place is not None:
                names |= {each.name for each in await client.queues.hosts(realm=place)}
        if wanted := sorted(names if queue is None else names & {queue}):
            found[place] = wanted
    return found


def _is_named(text: str, name: str, realm_id: str) -> bool:
    return text == name or realm_id.startswith(text)


def place_text(realm: str | None) -> str:
    """Return the words for the queues of a realm, or for the local ones."""
    return "among this node's local queues" if realm is None else f"in the realm {realm}"


def way_to(realm: str | None, given: str | None) -> str:
    """Return what to change in a command with the realm ``given``, so that it uses the queues of another realm, or the
    local ones."""
    if realm is None:
        return "leave out --realm and --peer"
    return (
        f"add --realm {quote(realm)}"
        if given is None
        else f"replace --realm {quote(given)} with --realm {quote(realm)}"
    )
