"""``dep2p value``: keys with values that every member has."""

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Final, Literal

import typer
lazy import anyio

from dep2p.base.files.bounded_files import as_text
from dep2p.cli.framework.command import Invocation, command, group
from dep2p.cli.framework.errors import CliError
from dep2p.cli.framework.payloads import RealmOption, cannot_read, read_payload, show_payload
from dep2p.cli.framework.quantities import parse_seconds
from dep2p.cli.framework.render import byte_count, payload, table, text_of
from dep2p.errors import Dep2pError
from dep2p.errors.codes import EXIT_NOT_FOUND
from dep2p.errors.outside_text import one_line
lazy from dep2p.base.encoding.bodies import CONTENT_TYPE, TEXT
lazy from dep2p.calls.state.access import check_state_name
lazy from dep2p.calls.state.values import SharedValues, ValueDifferences, topic_of
lazy from dep2p.calls.state.view import ValueView
lazy from dep2p.cli.commands.state.value_file import CsvLayout, is_number, typed, values_of_csv, values_of_json
lazy from dep2p.client import Client
lazy from dep2p.topic_types import RetainedMessages, TopicMessage

_LISTED_MAX: Final = 10

NameArgument = Annotated[str, typer.Argument(description="The name of the values, without a dot.", metavar="NAME")]
KeyArgument = Annotated[str, typer.Argument(description="The key.", metavar="KEY")]
TypeOption = Annotated[
    Literal["auto", "text", "number", "decimal-comma", "json"],
    typer.Option("--type", description="How to store a value. With auto, a plain number is a number, else it is text."),
]


def _values(client: "Client", name: str, realm: str | None, keys: Sequence[str] = ()) -> "SharedValues[Any]":
    """Check the name and the keys, and return the values untyped. Raises :class:`CliError`."""
    try:
        for key in keys:
            topic_of(name, key)
        return client.values(name, realm=realm)
    except ValueError as error:
        raise CliError(str(error), "D1001") from None


def _shown(body: bytes) -> str:
    text = text_of(body)
    return f"({byte_count(len(body))} of binary data)" if text is None else one_line(text)


def _warn_if_old(run: Invocation, *, is_current: bool) -> None:
    if not is_current:
        run.advise("this is the node's own copy, which may be old: no other member that keeps values answers")


def set_value(
    run: Invocation,
    name: NameArgument,
    key: KeyArgument,
    value: Annotated[str, typer.Argument(description="The value; - reads standard input.", metavar="VALUE")],
    kind: TypeOption = "auto",
    expiry: Annotated[
        str | None, typer.Option("--expiry", description="Delete the key after this time, like 1h.", metavar="TIME")
    ] = None,
    realm: RealmOption = None,
) -> None:
    """Set the value of a key."""
    expiry_s = None if expiry is None else parse_seconds(expiry, "--expiry")
    text = text_of(body := read_payload(value, None))
    try:
        if text is not None and value == "-":
            text = as_text(body).removesuffix("\n")
        if text is None and kind != "auto":
            raise ValueError(f"the value is not UTF-8, so it is no {kind}")
        if not body or text == "":
            raise ValueError("the value is empty: `dep2p value rm` deletes a key")
        if expiry_s == 0:
            raise ValueError("--expiry must be above 0")
        stored = body if text is None else typed(text, kind)
    except ValueError as error:
        raise CliError(str(error), "D1001") from None

    async def write(client: "Client") -> None:
        values = _values(client, name, realm, [key])
        if kind == "auto" and isinstance(stored, str) and await _holds_number(client, name, realm, key):
            why = f"{stored[:40]!r} is not a plain number such as 1234.5, but the value of {key[:80]!r} is one"
            raise CliError(f"{why}. Correct it, or add --type text to store it as text", "D1001")
        await values.set(key, stored, expiry_s=expiry_s)

    run.with_client(write)
    if run.json:
        run.emit({"name": name, "key": key, "set": True})


async def _stored(client: "Client", name: str, realm: str | None, key: str | None) -> "RetainedMessages":
    _values(client, name, realm, [] if key is None else [key])
    return await client._value_access(realm).read(f"{name}.{key or '>'}")  # pyright: ignore[reportPrivateUsage]


async def _holds_number(client: "Client", name: str, realm: str | None, key: str) -> bool:
    with suppress(Dep2pError):  # a writer may be offline, or lack the right to read
        for each in await _stored(client, name, realm, key):
            return each.headers.get(CONTENT_TYPE) != TEXT and is_number(text_of(each.body) or "")
    return False


def _read(run: Invocation, name: str, realm: str | None, key: str | None) -> "RetainedMessages":
    found = run.with_client(lambda client: _stored(client, name, realm, key))
    _warn_if_old(run, is_current=found.is_confirmed)
    return found


def _fields(name: str, message: "TopicMessage") -> dict[str, object]:
    key = message.topic[len(name) + 1 :]
    return {"key": key, **payload(message.body), "peer": message.sender, "set_at_s": message.published_at_s}


def get_value(run: Invocation, name: NameArgument, key: KeyArgument, realm: RealmOption = None) -> None:
    """Print the value of a key."""
    if not (found := _read(run, name, realm, key)):
        tries = (f"dep2p value ls {name}",)
        raise CliError(f"{name} has no key {key[:80]!r}", "D5010", exit_code=EXIT_NOT_FOUND, tries=tries)
    if run.json:
        run.emit({**_fields(name, found[0]), "is_current": found.is_confirmed})
    else:
        show_payload(run, found[0].body)


def list_values(run: Invocation, name: NameArgument, realm: RealmOption = None) -> None:
    """List the keys with their values."""
    found = _read(run, name, realm, None)
    if run.json:
        run.emit({"values": [_fields(name, each) for each in found], "is_current": found.is_confirmed})
    elif found:
        run.print(
            table(["KEY", "VALUE"], [[one_line(each.topic[len(name) + 1 :]), _shown(each.body)] for each in found])
        )
    else:
        run.say(f"{name} has no keys; `dep2p value set {name} KEY VALUE` adds one")


def remove_values(
    run: Invocation,
    name: NameArgument,
    keys: Annotated[list[str], typer.Argument(description="The keys to delete.", metavar="KEY...")],
    realm: RealmOption = None,
) -> None:
    """Delete keys. They need not exist."""

    async def remove(client: "Client") -> None:
        values = _values(client, name, realm, keys)
        for key in keys:
            await values.delete(key)

    run.with_client(remove)
    if run.json:
        run.emit({"name": name, "deleted": keys})


def watch_values(run: Invocation, name: NameArgument, realm: RealmOption = None) -> None:
    """Print all values, and then each change. The node keeps them from now on, also for use without a network."""

    def show(key: str, body: bytes | None) -> None:
        if run.json:
            run.emit({"key": key, "is_deleted": body is None, **({} if body is None else payload(body))})
        else:
            run.print(f"{one_line(key)} is deleted" if body is None else f"{one_line(key)} = {_shown(body)}")

    async def report_currency(view: "ValueView[bytes]") -> None:
        was_current = None
        while True:
            if (is_current := view.is_current) != was_current:
                if run.json:
                    run.emit({"is_current": is_current})
                elif is_current:
                    run.say("these values are current; waiting for changes, press Ctrl-C to stop")
                else:
                    run.warn("warning: these values may be old: no other member that keeps values answers")
            was_current = is_current
            await anyio.sleep(1.0)

    async def watch(client: "Client") -> None:
        async with _values(client, name, realm).follow() as view, anyio.create_task_group() as tasks:
            for key, body in sorted(view.items()):
                show(key, body)
            tasks.start_soon(report_currency, view)
            async for change in view.changes():
                show(change.key, change.value)

    run.with_client(watch)


def load_values(
    run: Invocation,
    name: NameArgument,
    file: Annotated[Path, typer.Argument(description="CSV or JSON; - reads standard input.", metavar="FILE")],
    replace: Annotated[bool, typer.Option("--replace", description="Delete the keys that the file lacks.")] = False,
    key: Annotated[
        str | None, typer.Option("--key", description="CSV: the column of the keys.", metavar="COLUMN")
    ] = None,
    value: Annotated[
        str | None, typer.Option("--value", description="CSV: the column of the values.", metavar="COLUMN")
    ] = None,
    header: Annotated[
        bool | None, typer.Option("--header/--no-header", description="CSV: whether the first row names the columns.")
    ] = None,
    kind: TypeOption = "auto",
    realm: RealmOption = None,
) -> None:
    """Set many keys from a file. It checks the whole file first, and writes only what differs."""
    if header is False and (key is not None or value is not None):
        raise CliError("--key and --value name columns of the header, so --no-header cannot be given", "D1001")
    values = _loaded(name, file, CsvLayout(key, value, header, kind))

    async def write(client: "Client") -> "ValueDifferences":
        shared = _values(client, name, realm)
        return await (shared.replace if replace else shared.update)(values)

    done = run.with_client(write)
    lists = {"added": done.added, "changed": done.changed, "deleted": done.deleted}
    if run.json:
        run.emit({"name": name, **lists, "unchanged": done.unchanged})
        return
    run.print(
        f"{name}: {', '.join(f'{len(keys):,} {what}' for what, keys in lists.items())}, {done.unchanged:,} unchanged"
    )
    for what, keys in lists.items():
        more = f" and {len(keys) - _LISTED_MAX:,} more" if len(keys) > _LISTED_MAX else ""
        if keys:
            run.print(f"  {what}: {', '.join(map(one_line, keys[:_LISTED_MAX]))}{more}")


def _loaded(name: str, file: Path, layout: "CsvLayout") -> dict[str, object]:
    """Read and check a file. Raises :class:`CliError`."""
    try:
        text = as_text(read_payload(None, file))
        check_state_name(name)
        suffix, check_key = file.suffix.lower(), partial(topic_of, name)
        if suffix == ".json" or (suffix not in (".csv", ".tsv") and text.lstrip().startswith(("{", "["))):
            values = values_of_json(text, layout, check_key)
        else:
            values = values_of_csv(text, layout, check_key)
    except OSError as error:
        raise cannot_read(file, error) from None
    except ValueError as error:
        raise CliError(f"{file}: {error}. Nothing was written", "D1001") from None
    if not values:
        raise CliError(f"{file} has no values. Nothing was written or deleted", "D1001")
    return values


def register(app: typer.Typer) -> None:
    """Add the ``value`` group."""
    value = group(app, "value", "Share keys with values, such as a price list.")
    command(
        value,
        "set",
        examples=[
            ("dep2p value set prices tea 120", "a number"),
            ("dep2p value set shops bern '{\"open\": true}' --type json", "any JSON value"),
        ],
        notes="With --type auto it refuses a value such as 1,90, and text for a key whose value is a number.",
    )(set_value)
    command(value, "get", examples=[("dep2p value get prices tea", "exits with 4 if there is no such key")])(get_value)
    command(value, "rm", examples=[("dep2p value rm prices tea jam", "on every member")])(remove_values)
    command(value, "ls", examples=[("dep2p value ls prices", "sorted by key")])(list_values)
    command(value, "watch", waits=True, examples=[("dep2p value watch prices", "until Ctrl-C")])(watch_values)
    command(
        value,
        "load",
        examples=[
            ("dep2p value load prices list.csv --replace", "also delete the keys that the file lacks"),
            ("dep2p value load prices list.csv --key sku --value price", "two of several columns"),
            ("dep2p value load prices list.csv --type decimal-comma", "1,20 is the number 1.20"),
        ],
        notes="JSON is one object of keys and values. CSV is UTF-8, with commas, semicolons or tabs. A column of plain "
        "numbers is stored as numbers, and one without any as text. Where the file leaves a doubt, such as 1,20 or "
        "whether the first row is a header, the command names the line and the option that decides it.",
    )(load_values)
