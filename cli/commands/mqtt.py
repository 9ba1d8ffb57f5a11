"""``dep2p mqtt``: the clients of the daemon's MQTT listener, and the move from Mosquitto."""

from pathlib import Path
from typing import Annotated, Final

import typer

from dep2p.cli.commands.queue.options import YesOption, ask
from dep2p.cli.framework.command import Invocation, command, group
from dep2p.cli.framework.names import member_label
from dep2p.cli.framework.render import table
from dep2p.errors.outside_text import one_line
lazy from dep2p.cli.commands.mosquitto_conf import import_mosquitto
lazy from dep2p.control.mqtt import EndMqttSession, MqttClientSummary, MqttSessionEnded, MqttSiteSummary, filters_text

_BACKLOG_HEAD: Final = ("BACKLOG", "DROPPED", "SUBSCRIPTIONS")


def clients(run: Invocation) -> None:
    """List this daemon's MQTT clients and the other sites, with the messages that wait for each."""
    found = run.with_calls(lambda client: client.admin.mqtt_clients())
    if run.json:
        run.emit(found)
        return
    if found.listener is None:
        run.say("the MQTT listener is off; start the daemon with --mqtt, or set listen in [mqtt]")
    elif found.listener.problem:
        run.warn(one_line(f"MQTT clients are refused: {found.listener.problem}"))
    elif not found.clients:
        run.say(f"no MQTT client has a session at {', '.join(found.listener.addresses.values())}")
    else:
        head = ["CLIENT", "STATE", "SESSION", "MQTT", "ADDRESS", "TOKEN", *_BACKLOG_HEAD]
        run.print(table(head, sorted(map(_client_cells, found.clients)), right=(6, 7)))
    if found.sites:
        rows = [
            [member_label(each.peer), "up" if each.reachable else "down", *_backlog_cells(each)] for each in found.sites
        ]
        run.print("\n" + table(["SITE", "STATE", *_BACKLOG_HEAD], rows, right=(2, 3)))


def _client_cells(client: "MqttClientSummary") -> list[str]:
    return [
        one_line(client.client_id),
        "connected" if client.connected else "away",
        "persistent" if client.persistent else "clean",
        *(one_line(text) or "-" for text in (client.version, client.address, client.token)),
        *_backlog_cells(client),
    ]


def _backlog_cells(receiver: "MqttClientSummary | MqttSiteSummary") -> list[str]:
    return [str(receiver.backlog), str(receiver.dropped), one_line(filters_text(receiver.subscriptions)) or "-"]


def end_session(
    run: Invocation,
    client_id: Annotated[str, typer.Argument(description="The client id.", metavar="CLIENT")],
    login: Annotated[
        str | None,
        typer.Option(
            "--login", metavar="LOGIN", description="Its TOKEN in `mqtt clients`, if several sessions have the id."
        ),
    ] = None,
    yes: YesOption = False,
) -> None:
    """End a client's session, with its subscriptions and the messages that wait for it."""
    ask(run, f"End the session of {client_id!r}, and drop its waiting messages?", yes=yes)
    call = EndMqttSession(client_id=client_id, login="" if login == "-" else login)
    ended = run.with_transport(lambda transport: transport.ask("POST", "/v1/mqtt/end-session", MqttSessionEnded, call))
    if run.json:
        run.emit(ended)
    else:
        run.print(f"ended the session of {client_id!r}; messages lost: {ended.lost:,}")


def import_settings(
    run: Invocation, file: Annotated[Path, typer.Argument(description="Mosquitto's configuration.", metavar="FILE")]
) -> None:
    """Print the settings for a mosquitto.conf, and name each line that they do not carry over."""
    found = import_mosquitto(file)
    if run.json:
        run.emit(found.as_json())
        return
    run.print(found.as_toml())
    for remark in [each for each in found.remarks if each not in found.fatal]:
        run.warn(one_line(remark))
    for remark in found.fatal:
        run.warn(one_line(f"FATAL, fix this before you switch over: {remark}"))


def register(app: typer.Typer) -> None:
    """Add the group ``mqtt``."""
    mqtt = group(app, "mqtt", "Manage the MQTT listener's sessions, or move from Mosquitto.")
    command(
        mqtt,
        "import",
        examples=[("dep2p mqtt import mosquitto.conf", "the section for config.toml")],
        notes="It changes no file and needs no daemon. Relative paths start at the current directory. With --json, "
        "`section` has all of [mqtt], and `settings` only what its short form can hold.",
    )(import_settings)
    command(
        mqtt,
        "clients",
        examples=[("dep2p mqtt clients", "who is connected or away, and what waits for them")],
        notes="A site is another member with an MQTT listener. The backlog counts unacknowledged messages. With --json "
        "the list also has all subscriptions, the bytes of each backlog, and the expiry of each session.",
    )(clients)
    command(
        mqtt,
        "end-session",
        examples=[("dep2p mqtt end-session plug-1 --login user:shared", "after the device has got a login of its own")],
        notes="It needs full control of the daemon. A connected client is disconnected, its will is published, and it "
        "may connect again. `dep2p losses` records the dropped messages.",
    )(end_session)
