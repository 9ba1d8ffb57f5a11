"""``dep2p queue export`` and ``import``: a queue's messages, dead letters and schedules as lines of JSON."""

import contextlib
import os
import sys
from collections import Counter
from collections.abc import AsyncGenerator, Generator, Iterator
from itertools import chain, islice
from pathlib import Path
from typing import IO, Annotated, BinaryIO, Final, TypeAlias
lazy from json import dumps
lazy from tempfile import TemporaryFile

import typer
lazy from msgspec import json

from dep2p.base.files.bounded_files import NotTextError, read_lines
from dep2p.base.files.presence import exists
from dep2p.cli.commands.queue.options import QueueArgument, QueueTarget, message_fields, with_target, with_target_to_use
from dep2p.cli.framework.command import Invocation, command
from dep2p.cli.framework.errors import CliError
from dep2p.cli.framework.payloads import PAYLOAD_BYTES_MAX
from dep2p.cli.framework.progress import Progress
from dep2p.cli.framework.render import text_of
from dep2p.errors.outside_text import printable, printable_json
lazy from dep2p.client import Client, ClientQueues
lazy from dep2p.client.queues import replay
lazy from dep2p.protocols.queues.admin import MessageInfo, QueueInfo
lazy from dep2p.protocols.queues.operations.schedules import ScheduleInfo
lazy from dep2p.protocols.queues.wire.admin import parse_reply

_Fields: TypeAlias = dict[str, object]
_DEAD: Final = "dead"
_SCHEDULE: Final = "schedule"
"""The values of ``state`` in the lines that are not messages of the log."""
_LINE_BYTES_MAX: Final = 2 * PAYLOAD_BYTES_MAX
"""An exported line has a body in base64, and its other fields."""


@with_target
def export(
    run: Invocation,
    queue: QueueArgument,
    output: Annotated[
        Path | None,
        typer.Option("--output", "-o", description="Write to this file, which must not exist yet.", metavar="FILE"),
    ] = None,
    *,
    at: QueueTarget,
) -> None:
    """Write each message of a queue as a line of JSON, oldest first, and then its dead letters and schedules."""
    counts = Counter[object]()

    async def body(client: "Client") -> None:
        queues = await at.queues(client)
        found = await queues.info(queue)
        total = found.messages + found.kept + found.dead
        progress = Progress("export", total, shown=not run.quiet and output is not None, unit="messages")
        try:
            with _sink(output) as sink:
                last = None
                async with contextlib.aclosing(_lines_of(queues, found)) as lines:
                    async for fields in lines:
                        if last is not None:
                            _write(run, sink, last, more=True)
                        last = fields
                        counts[fields.get("state")] += 1
                        progress.add(1)
                if last is not None:
                    _write(run, sink, last, more=False)
        finally:
            progress.clear()

    run.with_client(body)
    if output is None:
        return
    dead, schedules = counts.pop(_DEAD, 0), counts.pop(_SCHEDULE, 0)
    if run.json:
        others = {"dead_letters": dead, "schedules": schedules}
        run.emit({"queue": queue, "file": str(output), "messages": counts.total(), **others})
    else:
        rest = f", {dead:,} dead letters and {schedules:,} schedules" if dead or schedules else ""
        run.say(f"exported {counts.total():,} messages{rest} to {printable(str(output))}")


async def _lines_of(queues: "ClientQueues", queue: "QueueInfo") -> AsyncGenerator[_Fields]:
    async with queues.export(queue.name) as messages:
        async for message in messages:
            yield message_fields(message, message.body)
    # Only now, so that a job that dies during the export is in one of the two parts.
    for channel in (await queues.info(queue.name)).channels:
        after = 0
        while channel.dead and (letters := await queues.dead_letters(queue.name, channel.name, after=after)):
            for letter in letters:
                fields = message_fields(letter, letter.body)
                state = {"state": letter.state or _DEAD, "channel": channel.name}
                yield fields | state | {"id": fields.pop("message_id"), "dead_id": letter.id}
            after = letters[-1].id
    for schedule in await queues.schedules(queue.name):
        yield message_fields(schedule, schedule.body) | {"state": _SCHEDULE}


@contextlib.contextmanager
def _sink(output: Path | None) -> Generator[BinaryIO | None]:
    if output is None:
        yield None
        return
    partial = output.with_name(f".{output.name}.{os.getpid()}.part")
    try:
        if exists(output):
            raise CliError(
                f"{output} already exists, and export never overwrites a file", "D6006", tries=("choose another name",)
            )
        with partial.open("xb") as opened:
            yield opened
        partial.rename(output)
    except OSError as error:
        raise CliError(f"cannot write {output}: {error.strerror or error}", "D6006") from None
    finally:
        partial.unlink(missing_ok=True)


def _write(run: Invocation, sink: BinaryIO | None, fields: _Fields, *, more: bool) -> None:
    """``more`` lets `import` detect truncation. Programs that read these would mistake a closing line for a message."""
    fields = fields | {"more": more}
    if sink is None:
        run.emit(fields)
    else:
        sink.write(printable_json(dumps(fields, ensure_ascii=False)).encode() + b"\n")


@with_target_to_use
def import_messages(
    run: Invocation,
    queue: QueueArgument,
    file: Annotated[
        Path,
        typer.Argument(
            description="The output of `export` or `browse --json`; - reads standard input.", metavar="FILE"
        ),
    ],
    finished: Annotated[
        bool,
        typer.Option("--finished/--unfinished", description="Whether finished messages, such as history, come too."),
    ] = False,
    dead_of: Annotated[
        str | None,
        typer.Option(
            "--dead-letters", description="Publish only this channel's dead letters, as new jobs.", metavar="CHANNEL"
        ),
    ] = None,
    skip: Annotated[
        int, typer.Option("--skip", description="Skip this many messages, to resume after an error.", ge=0)
    ] = 0,
    partial: Annotated[
        bool, typer.Option("--partial", description="Accept an export whose last lines are missing.")
    ] = False,
    *,
    at: QueueTarget,
) -> None:
    """Publish the unfinished messages of an export, and set its schedules.

    Messages keep their keys, tags, headers, priorities and due times, and get new ids.
    """
    if finished and dead_of is not None:
        raise CliError("--dead-letters publishes nothing else, so it cannot be combined with --finished", "D1001")
    imported, left_out, dead = 0, Counter[str](), Counter[str]()
    schedules: list[ScheduleInfo] = []

    def wanted() -> "Iterator[MessageInfo]":
        for item, channel in _read(file, schedules, partial=partial):
            if item.state == _DEAD and channel != dead_of:
                dead[channel] += 1
            elif dead_of is not None and channel != dead_of:
                continue
            elif item.state == "damaged" or (item.state == "finished" and not finished):
                left_out[item.state] += 1
            else:
                yield item

    def count(messages: int) -> None:
        nonlocal imported
        imported += messages

    async def body(client: "Client") -> int:
        queues = await at.queues(client)
        calls = queues._calls  # pyright: ignore[reportPrivateUsage]
        info, messages = await queues.info(queue), _after(skip, wanted(), file)
        first = list(islice(messages, 1))  # validates the whole file, and finds its schedules
        # The schedules go first: they need more rights than messages, and a second run does not repeat them.
        added = await _set_schedules(run, queues, queue, schedules if dead_of is None else [])
        await replay.import_messages(calls, info, chain(first, messages), count)
        return added

    try:
        added = run.with_client(body)
    except BaseException:
        if imported:
            run.warn(f"{imported:,} messages were imported before this: resume with --skip {skip + imported}")
        raise
    if dead_of is not None and not (imported or skip or left_out):
        others = f"; it has those of {printable(', '.join(dead))}" if dead else ""
        raise CliError(f"{file} has no dead letters of the channel {printable(dead_of)}{others}", "D1001")
    _advise_of_rest(run, left_out, dead)
    if run.json:
        rest = left_out.total() + dead.total()
        run.emit({"queue": queue, "messages": imported, "schedules": added, "left_out": rest})
    else:
        run.say(f"imported {imported:,} messages{f' and {added:,} schedules' if added else ''} into {printable(queue)}")


def _after(skip: int, messages: "Iterator[MessageInfo]", file: Path) -> "Iterator[MessageInfo]":
    if (found := sum(1 for _ in islice(messages, skip))) < skip:
        raise CliError(f"--skip is {skip:,}, but {file} has only {found:,} messages to import", "D1001")
    yield from messages


async def _set_schedules(run: Invocation, queues: "ClientQueues", queue: str, schedules: "list[ScheduleInfo]") -> int:
    """Set the schedules that the queue lacks, and return how many. An old export must not undo a later change."""
    present = {each.name for each in await queues.schedules(queue)} if schedules else set[str]()
    for each in schedules:
        if each.name in present:
            run.advise(f"{printable(queue)} keeps its own schedule {printable(each.name)}")
        else:
            await queues.set_schedule(
                queue,
                each.name,
                each.timing,
                each.body,
                key=each.key,
                tags=each.tags,
                priority=each.priority,
                headers=each.headers,
            )
    return sum(each.name not in present for each in schedules)


def _advise_of_rest(run: Invocation, left_out: Counter[str], dead: Counter[str]) -> None:
    if count := left_out["finished"]:
        run.advise(f"skipped {count:,} finished messages: --finished publishes them too")
    if count := left_out["damaged"]:
        run.advise(f"skipped {count:,} damaged messages")
    for channel, count in dead.items():
        run.advise(
            f"{count:,} dead letters of {printable(channel)} stay in the export, so keep it. To run them again, "
            f"import it with --dead-letters {printable(channel)}"
        )


def _read(file: Path, schedules: "list[ScheduleInfo]", *, partial: bool) -> "Iterator[tuple[MessageInfo, str]]":
    """Validate an export and add its schedules to the list. Then yield its messages, each dead letter with its
    channel."""
    try:
        with contextlib.ExitStack() as stack:
            lines: IO[bytes] = sys.stdin.buffer if str(file) == "-" else stack.enter_context(file.open("rb"))
            copy = stack.enter_context(TemporaryFile()) if str(file) == "-" or not lines.seekable() else None
            is_cut = False
            for item, fields in _parse(lines, file, copy):
                if not isinstance(item, MessageInfo):
                    schedules.append(item)
                is_cut = fields.get("more") is True  # the first releases did not say
            lines = copy or lines
            if is_cut and not partial:
                raise CliError(
                    f"{file} is not a complete export: its last lines are missing. Nothing was imported",
                    "D1001",
                    tries=("export the queue again", "add --partial to import it anyway"),
                )
            lines.seek(0)
            for item, fields in _parse(lines, file):
                if isinstance(item, MessageInfo):
                    yield item, str(fields.get("channel", ""))
    except NotTextError as error:
        tries = ("save it as UTF-8", "export again with --output, since a shell may change the encoding")
        raise CliError(f"cannot read {file}: {error.strerror}. Nothing was imported", "D6006", tries=tries) from None
    except OSError as error:
        raise CliError(f"cannot read {file}: {error.strerror or error}", "D6006") from None


def _parse(
    lines: IO[bytes], file: Path, copy: IO[bytes] | None = None
) -> "Iterator[tuple[MessageInfo | ScheduleInfo, _Fields]]":
    """Yield the item and the fields of each line. ``copy`` gets each line, for input that cannot be read twice."""
    for number, line in enumerate(read_lines(lines, _LINE_BYTES_MAX, is_text=True), 1):
        if copy is not None:
            copy.write(line + b"\n")
        if not line.strip():
            continue
        try:
            fields = json.decode(line, type=_Fields)
            is_schedule = fields.get("state") == _SCHEDULE
            item = parse_reply(ScheduleInfo, fields) if is_schedule else parse_reply(MessageInfo, fields)
        except (ValueError, RecursionError) as error:
            raise CliError(
                f"line {number} of {file} is not an exported message ({error}). Nothing was imported",
                "D1001",
                tries=("export the queue again",),
            ) from None
        if fields.get("text") not in (None, text_of(item.body)):
            raise CliError(
                f"in line {number} of {file}, `text` differs from `body`, so the file was edited or its encoding was "
                "changed. Nothing was imported",
                "D1001",
                tries=("put the wanted content into `body` as base64, and delete `text`", "export again with --output"),
            )
        yield item, fields


def register_exports(queue: typer.Typer) -> None:
    """Add the commands to the ``queue`` group."""
    command(queue, "export", examples=[("dep2p queue export jobs -o jobs.ndjson", "does not change the queue")])(export)
    command(queue, "import", examples=[("dep2p queue import jobs jobs.ndjson", "into an existing queue")])(
        import_messages
    )
