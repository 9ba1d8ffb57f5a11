"""``dep2p trace collect``, and the output of ``start``, ``stop`` and ``status`` with ``--all``."""

from collections.abc import Sequence
from typing import Annotated

import typer

from dep2p.cli.framework.command import Invocation, command
from dep2p.cli.framework.errors import CliError
from dep2p.cli.framework.payloads import RealmOption
from dep2p.cli.framework.quantities import parse_seconds
from dep2p.cli.framework.render import byte_count, short_peer, table
from dep2p.errors.outside_text import one_line
lazy from dep2p.client import Client
lazy from dep2p.protocols.traces.collection import CollectedMember, CollectionLosses, CollectOptions, MemberTrace

_EVERY_S_MIN = 0.1
_EVERY_S_MAX = 86_400
_KEEP_S_LIKELY = 600
"""A smaller number without a unit is probably meant as days, as in ``pipeline --keep-days``."""


def _label(member: "MemberTrace") -> str:
    return one_line(member.name) or short_peer(member.peer)


def show_members(run: Invocation, members: Sequence["MemberTrace"]) -> None:
    """Print each member's state. Raises :class:`CliError` if one did not do what it was asked."""
    if run.json:
        run.emit({"members": members})
    else:
        rows = [
            [_label(each), each.state, f"{each.events:,}", f"{each.dropped:,}", one_line(each.detail)]
            for each in members
        ]
        run.print(table(["MEMBER", "STATE", "EVENTS", "DROPPED", "NOTE"], rows, right=(2, 3)))
    _require_all(members)


def _require_all(members: Sequence["MemberTrace"]) -> None:
    if failed := sum(not each.has_answered for each in members):
        raise CliError(f"{failed} of {len(members)} members did not take part", "D7008")


def _losses_text(losses: "CollectionLosses") -> str:
    counts = (
        ("events missed", losses.events_missed),
        ("damaged frames", losses.frames_damaged),
        ("runs whose end is missing", losses.runs_cut),
    )
    return ", ".join(f"{what}: {count:,}" for what, count in counts if count)


class _Watcher:
    """Reports changes of state and losses while the collector runs, and keeps the totals."""

    def __init__(self, run: Invocation, *, is_once: bool) -> None:
        self._run = run
        self._is_once = is_once
        self.members: dict[str, CollectedMember] = {}

    def on_change(self, now: "CollectedMember") -> None:
        run, member = self._run, now.member
        before, self.members[member.peer] = self.members.get(member.peer), now
        if self._is_once:
            return
        if run.json:
            run.emit(now)
            return
        if before is None or before.member.state != member.state:
            text = f"{_label(member)}: {member.state}" + (f": {one_line(member.detail)}" if member.detail else "")
            (run.say if member.has_answered else run.warn)(text)
        if (lost := _losses_text(now.losses)) and (before is None or before.losses != now.losses):
            run.warn(f"{_label(member)}: {lost}")

    def totals(self) -> str:
        rows = [
            [
                _label(each.member),
                each.member.state,
                f"{each.events:,}",
                f"{each.files:,}",
                byte_count(each.size_bytes),
                "; ".join(filter(None, (one_line(each.member.detail), _losses_text(each.losses)))),
            ]
            for each in self.members.values()
        ]
        return table(["MEMBER", "STATE", "EVENTS", "FILES", "SIZE", "NOTE"], sorted(rows), right=(2, 3, 4))


def collect(
    run: Invocation,
    place: Annotated[
        str, typer.Argument(description="A directory on this machine, or s3://BUCKET/PREFIX.", metavar="PLACE")
    ],
    start: Annotated[
        bool,
        typer.Option("--start", description="Also start the trace on each member, and on those that join or restart."),
    ] = False,
    once: Annotated[bool, typer.Option("--once", description="Collect the existing events, then exit.")] = False,
    every: Annotated[
        str,
        typer.Option(
            "--every", description="Time between reads of each member; each read creates a file.", metavar="TIME"
        ),
    ] = "5s",
    keep: Annotated[
        str | None,
        typer.Option("--keep", description="Remove files this long after they arrived, such as 7d.", metavar="TIME"),
    ] = None,
    merge: Annotated[bool, typer.Option("--merge", description="Merge each finished hour into a few files.")] = False,
    realm: RealmOption = None,
) -> None:
    """Copy the traces of all members of a realm to one place, while they are written."""
    watcher = _Watcher(run, is_once=once)
    every_s = parse_seconds(every, "--every")
    if not _EVERY_S_MIN <= every_s <= _EVERY_S_MAX:
        raise CliError(f"--every {every} is out of range: it must be from 100ms to 1d", "D1001")
    options: CollectOptions = {
        "start": start,
        "once": once,
        "merge": merge,
        "every_s": every_s,
        "on_change": watcher.on_change,
    }
    if keep is not None:
        options["keep_s"] = parse_seconds(keep, "--keep")
        if options["keep_s"] < 1:
            raise CliError(f"--keep {keep} would keep nothing: leave it out to keep all files", "D1001")
        if keep.isdigit() and options["keep_s"] < _KEEP_S_LIKELY:
            run.warn(f"--keep {keep} removes files after {keep} s: for days, write {keep}d")

    async def body(client: "Client") -> "list[CollectedMember]":
        if not once and not run.json:
            run.say(
                "collecting until Ctrl-C"
                + ("" if start else "; to start tracing on idle members: dep2p trace start --all")
            )
        return await client.tracer.collect(place, realm=realm, **options)

    try:
        members = run.with_client(body)
    finally:
        if watcher.members and not run.json:
            run.print(watcher.totals())
    if run.json:
        run.emit({"members": members})
    _require_all([each.member for each in members])


def register_collect(sub: typer.Typer) -> None:
    """Add ``collect`` to the group ``trace``."""
    command(
        sub,
        "collect",
        examples=[
            ("dep2p trace collect traces --start", "trace the whole realm into ./traces"),
            ("dep2p trace collect s3://ops/traces --merge --keep 7d", "to an object store, keeping a week"),
            ("dep2p trace collect traces --once", "after `dep2p trace stop --all`"),
        ],
        notes="""
        Run it on one member, which needs the right `trace`. Members write to their own disks and never wait for the
        collector. It waits for members and for its own daemon, and after any interruption it resumes where it stopped,
        so each event is stored once. Files appear complete, and never change without --merge. Where a pipeline
        follows PLACE, only files that it has read are merged or removed.

        S3 needs the extra analysis. Its settings come from AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and
        AWS_ENDPOINT_URL. With --json it prints a member's totals whenever they change.
        """,
    )(collect)
