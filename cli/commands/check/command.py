"""``dep2p check``: the node's health for a monitoring system.

Output and exit codes are those of the Monitoring Plugins' development guidelines, which Nagios and Icinga read.
"""

from collections.abc import Sequence
from typing import Annotated, Final, get_args

import typer
lazy import anyio
lazy from msgspec.structs import asdict

from dep2p.cli.commands.top.command import view_with_rates
from dep2p.cli.framework.command import Invocation, command
from dep2p.cli.framework.quantities import time_option
from dep2p.errors import Dep2pError
from dep2p.errors.outside_text import one_line
lazy from dep2p.cli.commands.check.members import named_findings, read_health
lazy from dep2p.client import Client, DaemonUnreachableError, MonitorQuery, MonitorView
lazy from dep2p.config.values import nearest
lazy from dep2p.control.monitor import Attention, AttentionKind, HealthRow
lazy from dep2p.errors import ConfigError

_STATES: Final = ("OK", "WARNING", "CRITICAL", "UNKNOWN")
_OK, _WARNING, _CRITICAL, _UNKNOWN = range(4)


def check(
    run: Invocation,
    ignore: Annotated[
        list[str] | None,
        typer.Option("--ignore", description="A kind of finding to ignore; may be repeated.", metavar="KIND"),
    ] = None,
    prometheus: Annotated[
        bool, typer.Option("--prometheus", description="Print metrics for node_exporter's textfile collector.")
    ] = False,
    timeout: Annotated[float, time_option("--timeout", help="Time to wait for the daemon's answer.", min=2)] = 9.0,
    realm: Annotated[
        str | None,
        typer.Option("--realm", description="Add the findings that the members of this realm report.", metavar="NAME"),
    ] = None,
) -> int:
    """Report whether the node needs attention. Exit status: 0 ok, 1 warning, 2 critical, 3 unknown."""
    members: list[HealthRow] = []

    async def ask(client: "Client") -> "MonitorView | None":
        with anyio.move_on_after(timeout):
            if realm is not None:
                members.extend(await read_health(client, realm))
            return await view_with_rates(client, MonitorQuery())
        return None

    kinds: tuple[str, ...] = get_args(AttentionKind)
    view, state, summary = None, _CRITICAL, f"the daemon did not answer within {timeout:g} s"
    try:
        for kind in ignore or ():
            if kind not in kinds:
                raise ConfigError(f"--ignore: unknown kind {kind!r}; {nearest(kind, kinds)}")
        view = run.with_client(ask)
    except Dep2pError as error:
        state, summary = _CRITICAL if isinstance(error, DaemonUnreachableError) else _UNKNOWN, str(error)
    found = [*view.attention, *(each for row in members for each in named_findings(row))] if view else []
    found = sorted((each for each in found if each.kind not in (ignore or ())), key=lambda each: each.level != "fail")
    figures = {} if view is None else {name: value for name, value in asdict(view.figures).items() if value is not None}
    if view is not None:
        state = max((_CRITICAL if each.level == "fail" else _WARNING for each in found), default=_OK)
        summary = found[0].text if found else "nothing needs attention"
        summary += f" (and {len(found) - 1} more)" if len(found) > 1 else ""
        if count := view.figures.unconfirmed:
            summary += f"; no other copy has confirmed {count:,} captured message{'s' * (count != 1)}"
        if realm is not None:
            reporting = sum(row.report_age_s is not None for row in members)
            summary += f"; {reporting:,} of {len(members):,} other members have a report"
    if run.json:
        more = {} if realm is None else {"members": members}
        run.emit({"state": _STATES[state].lower(), "summary": summary, "attention": found, "figures": figures, **more})
    elif prometheus:
        run.print(_metrics(state, kinds if view else (), found))
    else:
        performance = " | " + " ".join(f"{name}={value}" for name, value in figures.items()) if figures else ""
        run.print(f"DEP2P {_STATES[state]} - {_plugin_text(summary)}{performance}")
        for each in found:
            run.print(_plugin_text(f"{each.level} {each.kind}: {each.text}. {each.todo}"))
    return state


def _plugin_text(text: str) -> str:
    """Keep text from a peer from starting a new line or the performance data."""
    return one_line(text).replace("|", "/")


def _metrics(state: int, kinds: Sequence[str], found: "Sequence[Attention]") -> str:
    return "\n".join(
        [
            "# HELP dep2p_check_state 0 ok, 1 warning, 2 critical, 3 unknown.",
            "# TYPE dep2p_check_state gauge",
            f"dep2p_check_state {state}",
            "# HELP dep2p_check_findings Findings by kind.",
            "# TYPE dep2p_check_findings gauge",
            *(f'dep2p_check_findings{{kind="{kind}"}} {sum(each.kind == kind for each in found)}' for kind in kinds),
        ]
    )


def register(app: typer.Typer) -> None:
    """Add ``check``."""
    command(
        app,
        "check",
        examples=[
            ("dep2p check", "as a Nagios or Icinga plugin"),
            ("dep2p check --realm team", "on a hub, for all members"),
            ("dep2p check --ignore members_down", "in a realm of laptops"),
        ],
        notes="The findings are the same as on the dashboard's first page; docs/reference/check.md lists their "
        "kinds. A daemon that does not answer is critical. This command uses only the exit statuses above, not the "
        "usual ones of dep2p.",
    )(check)
