"""``dep2p trace start``, ``stop``, ``status`` of the running daemon, and ``salvage`` of files that killed daemons
left."""

from pathlib import Path
from typing import Annotated

import typer

from dep2p.base.files.presence import is_dir
from dep2p.cli.commands.trace.members import register_collect, show_members
from dep2p.cli.framework.command import Invocation, command
from dep2p.cli.framework.errors import CliError
from dep2p.cli.framework.payloads import RealmOption
from dep2p.cli.framework.quantities import time_option
from dep2p.cli.framework.render import byte_count, duration
from dep2p.errors.outside_text import printable
lazy from dep2p.client import Client
lazy from dep2p.control.replies import TraceState
lazy from dep2p.protocols.traces.collection import RemoteTraceOptions
lazy from dep2p.traces.salvage import salvage as salvage_in

_AllOption = Annotated[
    bool, typer.Option("--all", description="Apply to every member of the realm; needs the right `trace`.")
]


def _check_realm(everywhere: bool, realm: str | None) -> None:
    if realm is not None and not everywhere:
        raise CliError("--realm needs --all: a node's own trace covers all its realms", "D1001")


def start(
    run: Invocation,
    directory: Annotated[
        Path | None,
        typer.Argument(description="Directory for the trace files; defaults to the one in [trace].", metavar="[DIR]"),
    ] = None,
    rpcs: Annotated[
        bool | None,
        typer.Option("--rpcs/--no-rpcs", description="Record every pub/sub RPC; this at least doubles the cost."),
    ] = None,
    sample: Annotated[
        float | None,
        typer.Option("--sample", description="Fraction of messages to trace; all nodes pick the same ones.", le=1),
    ] = None,
    roll: Annotated[
        float | None,
        time_option("--roll", help="Time after which a new file is started.", min=1),
    ] = None,
    snapshot: Annotated[float | None, time_option("--snapshot", help="Time between snapshots; 0: none.", min=0)] = None,
    everywhere: _AllOption = False,
    realm: RealmOption = None,
) -> None:
    """Start a trace in the running daemon, or on all members of its realm."""
    _check_realm(everywhere, realm)
    if everywhere and directory is not None:
        tries = ("dep2p trace start --all", f"dep2p trace collect {directory}")
        raise CliError("with --all each member writes to its own directory: leave DIR out", "D1001", tries=tries)
    if sample is not None and not sample > 0:
        raise CliError(f"--sample {sample:g} is out of range: it must be above 0 and at most 1", "D1001")
    for option, seconds in (("--roll", roll), ("--snapshot", snapshot)):
        if seconds is not None and not seconds <= 1e9:
            raise CliError(f"{option} {seconds:g} is out of range: it must be at most 1e9 seconds", "D1001")
    settings: RemoteTraceOptions = {}
    if rpcs is not None:
        settings["rpcs"] = rpcs
    if sample is not None:
        settings["sample"] = sample
    if roll is not None:
        settings["roll_s"] = roll
    if snapshot is not None:
        settings["snapshot_s"] = snapshot

    async def body(client: "Client") -> None:
        if everywhere:
            show_members(run, await client.tracer.start_all(realm=realm, **settings))
            if not run.json:
                run.say("next: dep2p trace collect DIR")
            return
        status = await client.tracer.start(directory, **settings)
        if run.json:
            run.emit(status)
            return
        run.say(f"tracing to {status.directory}")
        run.say(f"a file is completed every {duration(status.settings.roll_s)}, and when you run: dep2p trace stop")

    run.with_calls(body)


def stop(run: Invocation, everywhere: _AllOption = False, realm: RealmOption = None) -> None:
    """Stop the trace of the running daemon, or of all members of its realm, and complete its last file."""
    _check_realm(everywhere, realm)

    async def body(client: "Client") -> None:
        if everywhere:
            show_members(run, await client.tracer.stop_all(realm=realm))
            return
        before = await client.tracer.status()
        status = await client.tracer.stop()
        if run.json:
            run.emit(status)
        elif not before.is_on:
            run.say("the daemon was not tracing")
        else:
            _say_counts(run, status)
            run.say(f"next: dep2p trace analyze {status.directory} --out report")

    run.with_calls(body)


def status(run: Invocation, everywhere: _AllOption = False, realm: RealmOption = None) -> None:
    """Show the state of the running daemon's trace, or of the traces of all members of its realm."""
    _check_realm(everywhere, realm)

    async def body(client: "Client") -> None:
        if everywhere:
            show_members(run, await client.tracer.status_all(realm=realm))
            return
        found = await client.tracer.status()
        if run.json:
            run.emit(found)
        elif found.directory is None:
            run.print("not tracing; start with: dep2p trace start")
        else:
            run.print(f"{'tracing to' if found.is_on else 'not tracing; last traced to'} {found.directory}")
            _say_counts(run, found)
            if found.growing:
                run.print(f"current file: {Path(found.growing).name}")
            if found.error:
                run.warn(f"the last write failed: {printable(found.error)}; events are lost until a write succeeds")

    run.with_calls(body)


def _say_counts(run: Invocation, found: "TraceState") -> None:
    lost = "".join(f", {count:,} dropped ({reason})" for reason, count in sorted(found.dropped.items()))
    removed = f", {found.files_removed:,} old files removed" if found.files_removed else ""
    size = byte_count(found.bytes)
    run.print(f"{found.events:,} events, {size}, complete files: {found.files:,}{lost}{removed}")


def salvage(
    run: Invocation,
    places: Annotated[list[Path], typer.Argument(description="Trace directories.", metavar="DIR…")],
) -> None:
    """Complete the trace files of killed nodes. A node also does this for its own files when it restarts."""
    finished: list[str] = []
    busy = cut_bytes = emptied = 0
    for place in places:
        if not is_dir(place):
            raise CliError(f"no such directory: {place}", "D7001")
        found = salvage_in(place)
        finished += map(str, found.finished)
        busy, cut_bytes, emptied = busy + found.busy, cut_bytes + found.cut_bytes, emptied + len(found.emptied)
    if run.json:
        run.emit({"finished": finished, "removed_empty": emptied, "cut_bytes": cut_bytes, "busy": busy})
        return
    for path in finished:
        run.print(path)
    notes = [
        f"completed: {len(finished):,}",
        *([f"removed (no complete frame): {emptied:,}"] if emptied else []),
        *([f"bytes of incomplete frames truncated: {cut_bytes:,}"] if cut_bytes else []),
        *([f"skipped (still being written): {busy:,}"] if busy else []),
    ]
    run.say(", ".join(notes))


def register_live(sub: typer.Typer) -> None:
    """Add these commands to the group ``trace``."""
    command(
        sub,
        "start",
        examples=[
            ("dep2p trace start", "to the daemon's own directory"),
            ("dep2p trace start /var/tmp/traces --roll 60", "several daemons may share a directory"),
            ("dep2p trace start --all --sample 0.1", "on every member, for a tenth of the messages"),
        ],
        notes="""
        The trace runs until `dep2p trace stop` or until the daemon exits. With `enabled = true` in [trace] it starts
        with the daemon. The files of a killed daemon are completed by its next trace, or by `dep2p trace salvage DIR`.

        With --all, a member that is already tracing keeps its settings, and `dep2p trace collect` fetches the events.
        """,
    )(start)
    command(sub, "stop", examples=[("dep2p trace stop", "then analyze the directory that it names")])(stop)
    command(sub, "status", examples=[("dep2p trace status", "the trace's directory and size")])(status)
    register_collect(sub)
    command(sub, "salvage", examples=[("dep2p trace salvage traces", "when nodes were killed")])(salvage)
