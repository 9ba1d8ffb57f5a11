"""``dep2p service``: the services that members offer."""

from datetime import UTC, datetime
from shlex import quote
from typing import Annotated
lazy from collections.abc import Mapping

import typer

from dep2p.cli.commands.other_uses import pointing_to_other_uses
from dep2p.cli.framework.command import Invocation, command, group
from dep2p.cli.framework.errors import describe
from dep2p.cli.framework.ids_in_text import with_names
from dep2p.cli.framework.names import member_label
from dep2p.cli.framework.payloads import RealmOption
from dep2p.cli.framework.render import table
from dep2p.cli.framework.value_completion import services
from dep2p.errors import Dep2pError
from dep2p.errors.codes import EXIT_FAILED, EXIT_OK
from dep2p.errors.outside_text import one_line
lazy from dep2p.client import Client
lazy from dep2p.control.replies import ServiceAnswer
lazy from dep2p.types import PeerId

NameArgument = Annotated[
    str, typer.Argument(description="The name of the service.", metavar="NAME", autocompletion=services)
]


def list_services(run: Invocation, realm: RealmOption = None) -> None:
    """List the services of a realm and the members that offer each."""
    found = run.with_calls(lambda client: client.offered_services(realm=realm))
    offers = [offer for each in found.values() for offer in each]
    if run.json:
        run.emit({"services": offers})
        return
    if not offers:
        others = [] if realm is None else run.with_calls(_realms_with_services)
        for other in others:
            run.say(f"no member of this realm offers a service, but some of {other} do; use --realm {quote(other)}")
        if not others:
            run.say("no member offers a service; offer one with `dep2p reply NAME --group GROUP`")
        return
    rows = [
        [
            *(one_line(text) or "-" for text in (offer.name, offer.group, offer.version, offer.schema)),
            member_label(offer.peer),
            "yes" if offer.connected else "no",
            "-" if offer.time_ms is None else f"{offer.time_ms:.1f} ms",
        ]
        for offer in offers
    ]
    run.print(table(["SERVICE", "GROUP", "VERSION", "SCHEMA", "PEER", "CONNECTED", "ANSWERS IN"], rows, right=(6,)))


async def _realms_with_services(client: "Client") -> list[str]:
    try:
        return [each.name for each in await client.realms() if await client.offered_services(realm=each.realm_id)]
    except Dep2pError:  # a token that may not look at other realms
        return []


def info(run: Invocation, name: NameArgument, realm: RealmOption = None) -> int:
    """Ask each member that offers a service for its version, metadata, counters and latencies."""
    with pointing_to_other_uses(run, "service", name, realm):
        found = run.with_calls(lambda client: client.service_info(name, realm=realm))
    if run.json:
        _emit(run, found)
        return _status(found)
    rows: list[list[str]] = []
    for peer, answer in found.items():
        if isinstance(answer, BaseException):
            rows.append([member_label(peer), f"failed: {with_names(describe(answer).message)}", *[""] * 7])
        elif not answer.services:
            rows.append([member_label(peer), "does not offer it, although its record lists it", *[""] * 7])
        for each in () if isinstance(answer, BaseException) else answer.services:
            metadata = one_line(" ".join(f"{key}={value}" for key, value in sorted(each.metadata.items())))
            rows.append(
                [
                    member_label(peer),
                    one_line(each.version) or "-",
                    str(each.programs),
                    str(each.requests),
                    str(each.errors),
                    str(each.in_flight),
                    f"{each.mean_ms:.1f} ms",
                    f"{each.p99_ms:.1f} ms",
                    metadata or "-",
                ]
            )
    head = ["PEER", "VERSION", "PROGRAMS", "REQUESTS", "ERRORS", "ACTIVE", "MEAN", "P99", "METADATA"]
    run.print(table(head, rows, right=(2, 3, 4, 5, 6, 7)))
    return _status(found)


def ping(run: Invocation, name: NameArgument, realm: RealmOption = None) -> int:
    """Measure the round-trip time to each member that offers a service."""
    with pointing_to_other_uses(run, "service", name, realm):
        found = run.with_calls(lambda client: client.service_info(name, realm=realm))
    if run.json:
        _emit(run, found)
        return _status(found)
    for peer, answer in found.items():
        if isinstance(answer, BaseException):
            run.print(f"{member_label(peer)} failed: {with_names(describe(answer).message)}")
        else:
            run.print(f"{member_label(peer)} time={answer.rtt_ms or 0.0:.2f} ms")
    return _status(found)


def _emit(run: Invocation, found: "Mapping[PeerId, ServiceAnswer | Dep2pError]") -> None:
    asked = datetime.now(UTC).isoformat(timespec="milliseconds")
    members = [
        {"peer": peer, "error": describe(answer).problem()} if isinstance(answer, BaseException) else answer
        for peer, answer in found.items()
    ]
    run.emit({"time": asked, "members": members})


def _status(found: "Mapping[PeerId, ServiceAnswer | Dep2pError]") -> int:
    return EXIT_FAILED if any(isinstance(answer, BaseException) for answer in found.values()) else EXIT_OK


def register(app: typer.Typer) -> None:
    """Add the group ``service``."""
    sub = group(app, "service", "Inspect services: request names that any of several members can answer.")
    command(
        sub,
        "ls",
        examples=[("dep2p service ls", "who offers what")],
        notes="The list shows what members advertise in their records. `dep2p service info` asks the members "
        "themselves.",
    )(list_services)
    command(sub, "info", examples=[("dep2p service info resize", "versions, counters and latencies per member")])(info)
    command(sub, "ping", examples=[("dep2p service ping resize", "one line for each member that offers it")])(ping)
