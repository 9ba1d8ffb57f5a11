"""``dep2p listen``: print notifies as they come."""

from typing import Annotated

import typer

from dep2p.cli.framework.closed_output import until_output_closes
from dep2p.cli.framework.command import Invocation, command
from dep2p.cli.framework.errors import CliError
from dep2p.cli.framework.names import member_label
from dep2p.cli.framework.payloads import RealmOption, check_name, show_payload
from dep2p.cli.framework.render import byte_count, headers_json, headers_text, payload
from dep2p.errors.outside_text import printable
lazy from dep2p.client import Client
lazy from dep2p.protocols.messaging.incoming import Notification
lazy from dep2p.topic_types import Lagged


def listen(
    run: Invocation,
    name: Annotated[str, typer.Argument(description="The name that the sender uses.", metavar="NAME")],
    count: Annotated[
        int | None, typer.Option("--count", "-n", description="Exit after this many notifications.", ge=1)
    ] = None,
    raw: Annotated[bool, typer.Option("--raw", description="Write only the raw payload bytes.")] = False,
    nul: Annotated[bool, typer.Option("-0", "--null", description="End each payload with a NUL byte.")] = False,
    realm: RealmOption = None,
) -> None:
    """Print the notifications that members send under a name."""
    if raw and nul:
        raise CliError("--raw and -0 cannot be combined", "D1001")
    check_name(name)

    async def body(client: "Client") -> None:
        seen = 0
        async with client.listen(name, realm=realm) as notifications:
            run.say(f"waiting for notifications {name!r}; press Ctrl-C to stop")
            with until_output_closes():
                async for notification in notifications:
                    if isinstance(notification, Lagged):
                        if not notification.count:
                            continue  # `run` reports it
                        if run.json:
                            run.emit({"lagged": notification.count})
                        else:
                            run.warn(
                                f"lagged: {notification.count} notifications were dropped "
                                "because this reader was too slow"
                            )
                        continue
                    seen += 1
                    _show(run, notification, seen, raw=raw, nul=nul)
                    if seen == count:
                        return

    run.with_client(body)


def _show(run: Invocation, notification: "Notification", number: int, *, raw: bool, nul: bool) -> None:
    data = bytes(notification.body)
    if run.json:
        fields: dict[str, object] = {"peer": str(notification.peer), "name": str(notification.name)} | payload(data)
        fields["received_at_s"] = notification.received_at_s
        if notification.headers:
            fields["headers"] = headers_json(notification.headers)
        run.emit(fields)
        return
    if not raw and not nul:
        run.say(
            f"[#{number}] {printable(str(notification.name))} from {member_label(str(notification.peer))}"
            f"  {byte_count(len(data))}{headers_text(notification.headers)}"
        )
    show_payload(run, data, raw=raw, nul=nul)


def register(app: typer.Typer) -> None:
    """Add ``listen``."""
    command(
        app,
        "listen",
        waits=True,
        examples=[
            ("dep2p listen news", "each payload on a line of its own; the sender on stderr"),
            ("dep2p listen news --json | jq -r .text", "one JSON object per line"),
            ("dep2p listen notes -0 | xargs -0 -n1 ./show-note", "for payloads that contain newlines"),
            ("dep2p listen done --count 1 --raw", "waits for one"),
        ],
        notes="Notifications are not stored: one that arrives while no program is listening is lost. If this command "
        "reads too slowly, the daemon drops the oldest, and the command reports how many.",
    )(listen)
