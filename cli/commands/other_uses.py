"""When a command does not find a name, says what else has that name: a topic, a service or a queue, in any realm."""

from collections.abc import Generator
from contextlib import contextmanager, suppress
from shlex import quote
from typing import Final, Literal

from dep2p.base.concurrency.exception_groups import first_error
from dep2p.cli.framework.command import Invocation
from dep2p.cli.framework.errors import CliError, describe
from dep2p.cli.framework.ids_in_text import with_names
from dep2p.errors import Dep2pError
lazy from dep2p.client import Client

_Sought = Literal["topic", "service", "handler", "peer"]
_NOT_FOUND: Final[dict[_Sought, str]] = {"topic": "D5013", "service": "D5017", "handler": "D5003", "peer": "D4001"}
_COMMANDS: Final = {
    "topic": "dep2p publish {} …   (to ask its subscribers, use dep2p request --topic)",
    "service": "dep2p request --any {} …",
    "queue": "dep2p queue put {} …",
}


@contextmanager
def pointing_to_other_uses(run: Invocation, sought: _Sought, name: str, realm: str | None) -> Generator[None]:
    """If the block does not find the name and something else has it, raise the error with that as its advice."""
    try:
        yield
    except Exception as error:
        failure = describe(error)
        uses: list[tuple[str, str]] = []
        is_unreachable = sought == "peer" and not isinstance(first_error(error), CliError)  # which has the same code
        if failure.code == _NOT_FOUND[sought] and not is_unreachable:
            with suppress(Dep2pError):  # the first error is the one to report
                uses = run.with_calls(lambda client: _other_uses(client, sought, name, realm))
                if sought == "topic" and not uses:  # such as a subscriber that is on hold after this node has slept
                    for problem in run.with_calls(_realm_problems):
                        run.advise(with_names(problem))
        if not uses:
            raise
        raise CliError(
            failure.message,
            failure.code,
            exit_code=failure.exit_code,
            cause=f"{name} is " + " and ".join(f"a {kind} in the realm {place}" for kind, place in uses),
            tries=[_COMMANDS[kind].format(f"{quote(name)} --realm {quote(place)}") for kind, place in uses],
        ) from error


async def _other_uses(client: "Client", sought: _Sought, name: str, realm: str | None) -> list[tuple[str, str]]:
    """Return the kind and the realm of each thing with this name, except where the command has looked."""
    found: list[tuple[str, str]] = []
    for each in await client.realms():
        kinds: list[str] = []
        with suppress(Dep2pError, ValueError):  # no such topic, no right to look, or a name that no topic can have
            kinds += ["topic"] if (await client.topic_peers(name, realm=each.realm_id)).peers else []
        with suppress(Dep2pError):
            kinds += ["service"] if name in await client.offered_services(realm=each.realm_id) else []
        with suppress(Dep2pError):
            kinds += ["queue"] if name in {one.name for one in await client.queues.hosts(realm=each.realm_id)} else []
        has_looked = realm is None or realm == each.name or each.realm_id.startswith(realm)
        found += [(kind, each.name) for kind in kinds if kind != sought or not has_looked]
    return found


async def _realm_problems(client: "Client") -> list[str]:
    return [f"realm {realm.name}: {problem}" for realm in await client.realms() for problem in realm.problems]
