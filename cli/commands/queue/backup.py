"""``dep2p queue backup`` and ``restore``: the embedded store as one file."""

from pathlib import Path
from typing import Annotated

import typer

from dep2p.base.files.presence import exists
from dep2p.cli.commands.queue.options import YesOption, ask, reply_fields
from dep2p.cli.framework.command import Invocation, command
from dep2p.cli.framework.errors import CliError
from dep2p.cli.framework.render import byte_count
from dep2p.errors.outside_text import printable
lazy from dep2p.client import Client
lazy from dep2p.control.queues import BackupSummary
lazy from dep2p.errors import Dep2pError
lazy from dep2p.storage.sqlite import backup as backups


def backup(
    run: Invocation,
    file: Annotated[Path, typer.Argument(description="The file to write; it must not exist yet.", metavar="FILE")],
) -> None:
    """Back up all of the daemon's queues to a file while they are in use, and verify the backup."""

    async def body(client: "Client") -> "BackupSummary":
        try:
            return await client.queues.backup(file)
        except Dep2pError:
            raise
        except OSError as error:
            raise CliError(f"cannot write {file}: {error.strerror or error}", "D6006") from None

    _report(run, "wrote and checked", file, run.with_client(body))


def restore(
    run: Invocation,
    file: Annotated[Path, typer.Argument(description="A file written by `queue backup`.", metavar="FILE")],
    check: Annotated[bool, typer.Option("--check", description="Only check the file.")] = False,
    yes: YesOption = False,
) -> None:
    """Verify a backup and restore its queues into this data directory. The daemon must be stopped."""
    try:
        if check:
            _report(run, "checked", file, backups.check_backup(file))
            return
        path = _store_path(run)
        run.advise("the backup lacks the messages that were queued later; what was waiting then is delivered again")
        if exists(path):
            ask(run, f"replace all queues in {printable(str(path))} with the backup?", yes=yes)
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        summary, aside = backups.restore(file, path)
    except OSError as error:
        raise CliError(f"cannot use {error.filename or file}: {error.strerror or error}", "D6006") from None
    _report(run, "restored", path, summary)
    if aside is not None:
        run.say(f"the previous queues are in {printable(str(aside))}: delete it when you no longer need it")


def _store_path(run: Invocation) -> Path:
    config = run.config()
    store = config.queues.store
    if store == "memory" or "://" in store:
        raise CliError("only a SQLite store can be restored, and [queues] store does not name a file", "D1001")
    return config.data_dir / "queues.sqlite" if store == "auto" else Path(store).expanduser()


def _report(run: Invocation, what: str, file: Path, summary: "BackupSummary") -> None:
    if run.json:
        run.emit({"file": str(file), **reply_fields(summary)})
    else:
        run.say(
            f"{what} {printable(str(file))} ({byte_count(summary.size_bytes)}): {summary.queues:,} queues, "
            f"{summary.messages:,} messages, {summary.dead_letters:,} dead letters"
        )


def register_backup(queue: typer.Typer) -> None:
    """Add the commands to the ``queue`` group."""
    command(
        queue,
        "backup",
        examples=[("dep2p queue backup monday.sqlite", "")],
        notes="The daemon needs room for one more copy beside its store while it sends the backup. For queues in "
        "PostgreSQL, MySQL or Redis, use that server's own backup tools.",
    )(backup)
    command(
        queue,
        "restore",
        examples=[
            ("dep2p queue restore monday.sqlite --check", "changes nothing"),
            ("dep2p queue restore monday.sqlite", ""),
        ],
        notes="Messages that were finished since the backup are delivered again. New messages get fresh ids, within "
        "the limits in docs/design/queues.md.",
    )(restore)
