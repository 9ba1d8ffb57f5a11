"""The positions that named jobs have reported for a partition, as a note of its queue stores them. Pure.

They only serve monitoring: a job resumes from its own checkpoint.
"""

import struct
from typing import Final, NamedTuple

from msgspec import DecodeError, Struct, msgpack

JOB_TIMEOUT_MS: Final = 300_000
REPORTED_MAX: Final = 2**62
"""The highest number that copies accept from each other."""
_JOBS_MAX: Final = 16
_OLD_ENTRY: Final = struct.Struct(">65pQ")
"""Release 0.5 stored a name and an offset. The first byte is at most 64, so it is never that of a MessagePack map."""


class JobPosition(Struct, frozen=True, array_like=True):
    """The first three fields are those of a `ReadMark`."""

    offset: int
    end: int
    ahead: int
    advanced_us: int | None = None
    """When the job last moved on or was up to date; None in a note of release 0.5."""
    timeout_ms: int = JOB_TIMEOUT_MS
    version: int = 0
    """Rises with each report. Among the copies of a capture, the highest counts."""
    is_forgotten: bool = False
    """Such an entry only keeps other copies from bringing the job back."""


class JobReport(NamedTuple):
    """A `JobPosition` for another copy of a capture, which has other offsets and another clock."""

    name: str
    version: int
    lag: int
    idle_us: int
    timeout_ms: int
    is_forgotten: bool


def encode_jobs(jobs: dict[str, JobPosition]) -> bytes:
    """Return the note with the last jobs."""
    names = sorted(jobs, key=lambda name: jobs[name].version)
    forgotten = [name for name in names if jobs[name].is_forgotten]
    watched = [name for name in names if not jobs[name].is_forgotten]
    return msgpack.encode({name: jobs[name] for name in forgotten[-_JOBS_MAX:] + watched[-_JOBS_MAX:]})


def decode_jobs(note: bytes) -> dict[str, JobPosition]:
    """Return the jobs by name, in the order of their reports. A damaged note has none."""
    try:
        return msgpack.decode(note, type=dict[str, JobPosition])
    except DecodeError, UnicodeDecodeError:
        if len(note) % _OLD_ENTRY.size:
            return {}
    return {name.decode(errors="replace"): JobPosition(at, at, 0) for name, at in _OLD_ENTRY.iter_unpack(note)}
