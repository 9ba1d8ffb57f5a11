"""``dep2p daemon``: the node, in the foreground."""

from pathlib import Path
from typing import Annotated

import typer

from dep2p.base.concurrency.imports import lasting_objects
from dep2p.cli.framework.command import Invocation, command
from dep2p.cli.framework.errors import CliError
lazy from dep2p.base.system.process import obey_stop_signals_as_init
lazy from dep2p.cli.commands.daemon_end import DaemonLock
lazy from dep2p.client import Client
lazy from dep2p.config.daemon_options import parse_daemon_options

AddrsOption = list[str] | None
_CLOSING_MAX_S = 60.0
"""A daemon that hangs ends itself well within this time after twice its drain timeout, unless it is frozen."""


def daemon(
    run: Invocation,
    config_file: Annotated[
        Path | None, typer.Option("--config", description="Configuration file.", metavar="FILE")
    ] = None,
    listen: Annotated[
        AddrsOption,
        typer.Option("--listen", description="Address to listen on, port 0 for any; may be repeated.", metavar="ADDR"),
    ] = None,
    advertise: Annotated[
        AddrsOption,
        typer.Option(
            "--advertise", description="Additional address to announce to peers; may be repeated.", metavar="ADDR"
        ),
    ] = None,
    bootstrap: Annotated[
        AddrsOption,
        typer.Option(
            "--bootstrap", description="Peer to dial at start, ending in /p2p/PEER; may be repeated.", metavar="ADDR"
        ),
    ] = None,
    mdns: Annotated[
        bool | None,
        typer.Option("--mdns/--no-mdns", description="Find peers on the local network.", show_default=False),
    ] = None,
    mqtt: Annotated[bool, typer.Option("--mqtt", description="Serve MQTT clients on 127.0.0.1:1883.")] = False,
    log_level: Annotated[
        str | None, typer.Option("--log-level", description="debug, info, warning or error.", metavar="LEVEL")
    ] = None,
    log_format: Annotated[
        str | None, typer.Option("--log-format", description="text or json.", metavar="FORMAT")
    ] = None,
    trace_json: Annotated[
        Path | None,
        typer.Option(
            "--trace-json",
            description="Append pub/sub's trace events to this file, in the format of libp2p's JSON tracer.",
            metavar="FILE",
        ),
    ] = None,
    settings: Annotated[
        list[str] | None,
        typer.Option(
            "--set", description="Any configuration key, for example limits.peers_known_max=100.", metavar="KEY=VALUE"
        ),
    ] = None,
) -> int | None:
    """Run the node in the foreground. SIGTERM, SIGHUP or Ctrl-C drains and stops it, a second one stops it at once.

    Under nohup, it ignores SIGHUP.
    """
    obey_stop_signals_as_init()
    repeated = {"--listen": listen, "--advertise": advertise, "--bootstrap": bootstrap, "--set": settings}
    single = {"--log-level": log_level, "--log-format": log_format, "--trace-json": trace_json}
    words = [f"{option}={value}" for option, values in repeated.items() for value in values or ()]
    words += [f"{option}={value}" for option, value in single.items() if value is not None]
    if mqtt:
        words.append("--mqtt")
    if mdns is not None:
        words.append("--mdns" if mdns else "--no-mdns")
    try:
        flags = parse_daemon_options(words).flags
    except ValueError as error:
        raise CliError(str(error), "D1001", tries=("dep2p config example",)) from None
    config = run.config(flags, config_file)

    with lasting_objects():
        from dep2p.daemon.process import run_daemon

    return run_daemon(config)


def shutdown(
    run: Invocation,
    wait: Annotated[
        bool,
        typer.Option("--wait", description="Return only when the daemon has stopped, so that a new one can start."),
    ] = False,
) -> None:
    """Stop the running daemon. It drains first, so that work in flight can finish."""

    async def body(client: Client) -> None:
        await client.admin.shutdown()

    if wait:
        _shut_down_and_wait(run)
    else:
        run.with_calls(body)
    if run.json:
        run.emit({"shutdown": "finished" if wait else "started"})
    else:
        run.say("the daemon has stopped" if wait else "the daemon is draining and will then stop")


def _shut_down_and_wait(run: Invocation) -> None:

    async def body(client: Client) -> tuple[DaemonLock, float]:
        status, limits = await client.status(), (await client.admin.config()).values["limits"]
        lock = DaemonLock(Path(status.data_dir), status.pid)
        await client.admin.shutdown()
        return lock, float(str(limits["drain_timeout_s"]))

    lock, drain_timeout_s = run.with_calls(body)
    lock.wait(2 * drain_timeout_s + _CLOSING_MAX_S)


def register(app: typer.Typer) -> None:
    """Add ``daemon`` and ``shutdown``."""
    command(
        app,
        "daemon",
        examples=[
            ("dep2p daemon", "with the data directory ~/.local/share/dep2p"),
            (
                "dep2p daemon --listen /ip4/0.0.0.0/tcp/4001 --mdns",
                "reachable by others; finds peers on the local network",
            ),
            ("dep2p --data-dir ./second daemon --listen /ip4/127.0.0.1/tcp/0", "another node on the same machine"),
        ],
        notes="Options override DEP2P_* variables, which override the configuration file (`dep2p help config show`). "
        "--json does not affect the log; use --log-format json.",
    )(daemon)
    command(
        app,
        "shutdown",
        examples=[
            ("dep2p shutdown", "stops the daemon of the default data directory"),
            ("dep2p shutdown --wait && dep2p daemon", "restarts it"),
        ],
    )(shutdown)
