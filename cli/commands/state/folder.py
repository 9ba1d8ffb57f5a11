"""``dep2p folder``: a folder of which every follower has the current version."""

import time
from dataclasses import asdict
from pathlib import Path
from typing import Annotated

import typer
lazy import anyio

from dep2p.cli.framework.command import Invocation, command, group
from dep2p.cli.framework.errors import CliError
from dep2p.cli.framework.payloads import RealmOption
from dep2p.cli.framework.progress import Progress
from dep2p.cli.framework.quantities import parse_bytes, time_option
from dep2p.cli.framework.render import duration, peer_matches, table
from dep2p.cli.framework.resolve import resolve_peer
from dep2p.errors import FileTransferError
from dep2p.errors.codes import EXIT_NOT_FOUND
from dep2p.errors.outside_text import one_line
lazy from dep2p.base.text.member_names import is_member_name
lazy from dep2p.calls.state.access import FOLDERS, check_state_name
lazy from dep2p.cli.commands.queue.consume import split_command
lazy from dep2p.cli.framework.children import guarded_child
lazy from dep2p.client import Client, FolderProgress, FolderVersion, FollowerStatus

NameArgument = Annotated[str, typer.Argument(description="The name of the folder, without a dot.", metavar="NAME")]


def _check_name(name: str) -> None:
    try:
        check_state_name(name)
    except ValueError as error:
        raise CliError(str(error), "D1001") from None


class _FolderBar:
    """Shows progress on a terminal, and says once what is awaited."""

    def __init__(self, run: Invocation, name: str, *, says_waits: bool) -> None:
        self._run, self._name, self._says_waits = run, name, says_waits
        self._bar: Progress | None = None
        self._last: FolderProgress | None = None

    def show(self, now: "FolderProgress") -> None:
        """Take the next report."""
        last, self._last = self._last, now
        if self._says_waits and now.waits_for and (last is None or last.waits_for != now.waits_for):
            self.clear()
            self._run.say(f"{self._name} {now.version}: waiting for {now.waits_for}")
        if not now.size_bytes:
            return
        if self._bar is None or last is None or (last.version, last.size_bytes) != (now.version, now.size_bytes):
            self._bar, last = Progress(self._name, now.size_bytes, shown=not (self._run.quiet or self._run.json)), now
            self._bar.restart(now.done_bytes)
        self._bar.total = now.size_bytes * max(1, -(-now.done_bytes // now.size_bytes))  # a sharer may send two copies
        self._bar.state = "" if self._says_waits or not now.waits_for else f"waiting for {now.waits_for}"
        self._bar.add(now.done_bytes - last.done_bytes)

    def clear(self) -> None:
        """Wipe the line."""
        if self._bar is not None:
            self._bar.clear()

    @property
    def waits_for(self) -> str:
        """What the last report has named."""
        return "" if self._last is None else self._last.waits_for


def share_folder(
    run: Invocation,
    name: NameArgument,
    folder: Annotated[str, typer.Argument(description="The folder, as it is now.", metavar="FOLDER")],
    exclude: Annotated[
        list[str] | None,
        typer.Option(
            "--exclude", description="Leave out what matches, like .git/; may be repeated.", metavar="PATTERN"
        ),
    ] = None,
    timeout: Annotated[float | None, time_option("--timeout", "-t", help="Give up after this time.", min=0.001)] = None,
    realm: RealmOption = None,
) -> None:
    """Publish a folder as the new version, and serve it until followers have it."""
    bar = _FolderBar(run, name, says_waits=True)

    async def share(client: "Client") -> "FolderVersion":
        with anyio.move_on_after(timeout):
            return await client.share_folder(name, folder, exclude=exclude or (), realm=realm, progress=bar.show)
        text = f"the time has ended while the share was waiting for {bar.waits_for or 'the folder to be read'}"
        raise CliError(text, "D5001", tries=("share it again: followers keep what they have fetched",))

    try:
        version = run.with_client(share)
    except ValueError as error:
        raise CliError(str(error), "D1001") from None
    except FileTransferError as error:
        remedy = (
            f"dep2p folder share {name} FOLDER --exclude PATTERN" if error.skipped else f"dep2p folder status {name}"
        )
        raise CliError(str(error), "D6006", tries=(remedy,)) from None
    finally:
        bar.clear()
    if run.json:
        run.emit({"name": name, "version": version.id})
    else:
        run.print(f"{name} {version.id} is shared; `dep2p folder status {name}` shows who has it")


def follow_folder(
    run: Invocation,
    name: NameArgument,
    directory: Annotated[Path, typer.Argument(description="DIR/current will lead to the version.", metavar="DIR")],
    sharers: Annotated[
        list[str] | None,
        typer.Option("--from", description="Take only this member's versions; may be repeated.", metavar="PEER"),
    ] = None,
    execute: Annotated[
        str | None,
        typer.Option("--exec", description="Run this for each version, also the stored one.", metavar="COMMAND"),
    ] = None,
    keep_free: Annotated[
        str, typer.Option("--keep-free", description="Refuse a version that leaves less disk space.", metavar="SIZE")
    ] = "256M",
    realm: RealmOption = None,
) -> None:
    """Keep the current version of a folder in a directory, and pass it on to other followers."""
    _check_name(name)
    if execute is not None and not sharers:
        raise CliError("--exec needs --from, or any member could choose the files that the command gets", "D1001")
    words = None if execute is None else split_command(run, execute)
    free_bytes, bar = parse_bytes(keep_free, "--keep-free"), _FolderBar(run, name, says_waits=False)

    async def follow(client: "Client") -> None:
        found = {each: await resolve_peer(client, each) for each in sharers or ()}
        # A name stays one, so that it also stands for a machine that replaces this member.
        named = [
            each if is_member_name(each) and not peer_matches(peer, each) else peer for each, peer in found.items()
        ]
        async with client.follow_folder(
            name, directory, sharer=named or None, free_bytes_min=free_bytes, realm=realm, progress=bar.show
        ) as versions:
            run.say(f"following {name} in {directory / 'current'}; press Ctrl-C to stop")
            async for version in versions:
                bar.clear()
                if run.json:
                    run.emit({"name": name, "version": version.id, "path": str(version.path)})
                else:
                    run.print(f"{name} {version.id} is in {version.path}")
                if words is not None and (error := await _failure_of(words, name, version)):
                    run.warn(f"warning: {error}")
                    versions.report_error(version, error)

    run.wait_for_daemon()
    try:
        run.with_client(follow)
    finally:
        bar.clear()


async def _failure_of(words: list[str], name: str, version: "FolderVersion") -> str:
    variables = {"DEP2P_FOLDER": name, "DEP2P_VERSION": version.id, "DEP2P_PATH": str(version.path)}
    try:
        async with guarded_child(words, variables) as child:
            assert child.stdin is not None
            child.stdin.close()
            status = await child.wait()
    except CliError as error:
        return str(error)
    return f"its command has ended with status {status}" if status else ""


def _row(each: "FollowerStatus") -> list[str]:
    state = "behind" if each.is_behind else "current" if each.version else "waiting"
    state += "" if each.is_following else ", stopped"
    age = "-" if each.since_s is None else duration(max(1, int(time.time() - each.since_s)))
    return [one_line(each.member), one_line(each.version or "-"), age, state, one_line(each.error)]


def folder_status(run: Invocation, name: NameArgument, realm: RealmOption = None) -> int:
    """List the followers with their versions. Exits with 1 if one is behind or has an error."""
    _check_name(name)
    status = run.with_client(lambda client: client.folder_status(name, realm=realm))
    if status.version is None and not status.followers:
        tries = (f"dep2p folder share {name} FOLDER",)
        raise CliError(f"nobody has shared or followed {name}", "D5010", exit_code=EXIT_NOT_FOUND, tries=tries)
    failed = sum(each.is_behind or bool(each.error) for each in status.followers)
    if run.json:
        run.emit({"name": name, **asdict(status)})
    else:
        run.print(table(["MEMBER", "VERSION", "AGE", "STATE", "ERROR"], list(map(_row, status.followers))))
        good = f"{len(status.followers) - failed} of {len(status.followers)} followers have it without an error"
        run.say(f"{name} {status.version}: {good}" if status.version else f"nobody has shared {name} yet")
    if not status.is_current:
        run.advise("this is the node's own copy, which may be old: no other member that keeps values answers")
    return int(bool(failed) or status.version is None or not status.followers)


def forget_follower(
    run: Invocation,
    name: NameArgument,
    member: Annotated[str, typer.Argument(description="As the status lists it.", metavar="MEMBER")],
    realm: RealmOption = None,
) -> None:
    """Remove the row of a follower that is gone for good from the status."""
    _check_name(name)

    async def forget(client: "Client") -> None:
        if all(each.member != member for each in (await client.folder_status(name, realm=realm)).followers):
            tries = (f"dep2p folder status {name}",)
            raise CliError(f"{name} has no follower {member[:80]!r}", "D5010", exit_code=EXIT_NOT_FOUND, tries=tries)
        await client.publish(f"{FOLDERS}.{name}.members.{member}", b"", retain=True, realm=realm)

    run.with_client(forget)
    if run.json:
        run.emit({"name": name, "forgotten": member})


def register(app: typer.Typer) -> None:
    """Add the ``folder`` group."""
    folder = group(app, "folder", "Share a folder, such as a release, with all its followers.")
    command(
        folder,
        "share",
        waits=True,
        examples=[("dep2p folder share signage dist --exclude '*.map'", "what is in dist now")],
        notes="It ends when two followers have the version, or one if no other answers. They then serve the rest. An "
        "empty folder is refused, and so is an entry that cannot travel, such as a link that leads out of it.",
    )(share_folder)
    command(
        folder,
        "follow",
        waits=True,
        examples=[
            ("dep2p folder follow signage /srv/signage", "until Ctrl-C"),
            ("dep2p folder follow app /srv/app --from office --exec ./restart.sh", "and run a command for each"),
        ],
        notes="DIR/current changes in one step, when a version is whole, verified and on disk. The command of --exec "
        "gets DEP2P_FOLDER, DEP2P_VERSION and DEP2P_PATH, and its failure shows in the status. It may start before "
        "its daemon, and then waits for it.",
    )(follow_folder)
    command(
        folder,
        "status",
        examples=[("dep2p folder status signage", "AGE is the time since a follower got its version")],
        notes="It also exits with 1 while no version is shared, or no member follows.",
    )(folder_status)
    command(folder, "forget", examples=[("dep2p folder forget signage shop-7", "after it has closed")])(forget_follower)
