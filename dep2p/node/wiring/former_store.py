"""Refuses a new ``[queues] store`` while the former file has something that the node would lose."""

import os
from collections import Counter
from pathlib import Path
from typing import Final

from dep2p.config.node_record import RECORD, NodeRecord, record_if_readable
from dep2p.errors import ConfigError, StoreError
from dep2p.errors.outside_text import printable
lazy from dep2p.node.history.retained.value_copy import count_live
lazy from dep2p.storage.sqlite.backup import contents_of

_KEEP_HISTORY: Final = (
    "copy the history with `dep2p queue create NAME --capture PATTERN` on another member, and repeat that here after "
    "the change (an export lacks the durable positions, so its import makes durable readers read everything again)"
)


def require_nothing_left(data_dir: Path, former: Path) -> None:
    """Raise ConfigError if the file of the node's last start has more than empty queues and finished jobs. Blocks."""
    try:
        steps = _contents(former)
    except (OSError, StoreError) as error:
        steps = {f"messages that cannot be counted ({error})": "export them"}
    if steps:
        advice = _advice(data_dir, record_if_readable(data_dir), "; ".join(steps.values()))
        raise ConfigError(f"[queues] store has changed, but the former store {former} has {'; '.join(steps)}. {advice}")


def _contents(former: Path) -> dict[str, str]:
    """Describe each kind of thing in a file, with the step that saves it. Raises StoreError, ``OSError``."""
    held = contents_of(former)
    kinds: tuple[tuple[Counter[str], str, str], ...] = (
        (held.waiting, "unfinished messages or dead letters", "let the jobs finish, or export them"),
        (held.history, "messages of history", _KEEP_HISTORY),
        (held.schedules, "schedules", "export the queues with schedules"),
        (held.partitions, "partitions of distributed queues", "drain or export the distributed queues"),
    )
    steps = {f"{counts.total():,} {what}, as in {_some(counts)}": step for counts, what, step in kinds if counts}
    # Whether another keeper has them is known only after the start.
    if values := count_live(held.retained):
        steps[f"{values:,} retained values"] = (
            "let a daemon on another member copy the retained values, which this node then fetches from it"
        )
    return steps


def _some(counts: Counter[str]) -> str:
    return printable(", ".join(name for name, _count in counts.most_common(5)))


def _advice(data_dir: Path, record: NodeRecord, steps: str) -> str:
    """A copied directory's record names the original's file, unless that file was inside the directory."""
    is_outside = os.path.isabs(record.queues_file)
    is_elsewhere = bool(record.data_dir) and not record.was_made_in(data_dir)
    if not record.key_file:
        renewal = f"delete {data_dir / RECORD}, and give this node an identity of its own"
    else:
        own_key = "copy the key to a [node] key_file of its own, and " if os.path.isabs(record.key_file) else ""
        renewal = f"{own_key}run `dep2p id --renew` on the copy"
    if is_outside and is_elsewhere:
        return (
            f"This data directory was at {printable(record.data_dir)}. If it is a copy, that file is the original's: "
            f"leave it where it is. Instead, {renewal}. If it was moved, start once with the former setting"
        )
    usual = (
        f"Set it back, and {steps}. Once they are saved, or to abandon them, move that file and those whose names "
        "begin like it to another folder"
    )
    if is_outside or is_elsewhere:
        return f"{usual}. But if this data directory is a copy of another node's, do none of that: {renewal}"
    return usual
