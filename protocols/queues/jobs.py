"""What submitters, brokers and workers know of a batch: its limits, the header of its jobs, and its progress. Pure."""

import hashlib
from collections.abc import Iterable, Mapping
from typing import Annotated, Final, Literal

from msgspec import Meta, Struct, json
from msgspec.structs import replace

JOBS_MAX: Final = 1_000_000
"""The jobs of one batch."""
TOO_MANY_JOBS: Final = f"a batch may have at most {JOBS_MAX:,} jobs: divide it, or put more work into each job"
PART_JOBS_MAX: Final = 1_024
"""The jobs of one publish."""
RESULT_BYTES_MAX: Final = 1_048_576
"""A result of this size fits into a frame at every node, whatever its limits."""
SMALL_RESULT_BYTES: Final = 256
"""A result up to this size takes no more room than an error."""
NAME_PATTERN: Final = "^[a-zA-Z0-9][.a-zA-Z0-9_-]{0,63}$"
RANDOM_NAME_PATTERN: Final = "[0-9a-f]{16}"
"""The name of a batch whose submitter has chosen none."""

BatchName = Annotated[str, Meta(pattern=NAME_PATTERN)]
BatchDigest = Annotated[str, Meta(pattern="^[0-9a-f]{0,64}$")]
JobCount = Annotated[int, Meta(ge=0, le=JOBS_MAX)]
Submitter = Annotated[str, Meta(pattern="^[0-9A-Za-z]{0,128}$")]
"""A peer id; empty for a queue outside the realms."""
ValueForm = Literal["bytes", "text", "json"]
JobStatus = Literal["finished", "no_result", "dead", "dropped"]


class JobValue(Struct, frozen=True, gc=False):
    """The encoded result of a job."""

    form: ValueForm
    body: bytes
    offset: int = 0
    """On a thin link: the bytes that come before ``body``, and have gone ahead in pieces."""


def is_large(value: JobValue | None) -> bool:
    """Whether a result takes so much more of a link than an acknowledgement that its worker must wait for it."""
    return value is not None and len(value.body) > SMALL_RESULT_BYTES


class JobsHeader(Struct, frozen=True, array_like=True):
    """The jobs of one publish: ``count`` of them, from the index ``first`` on."""

    submitter: Submitter
    batch: BatchName
    digest: BatchDigest
    channel: Annotated[str, Meta(max_length=80)]
    total: JobCount
    first: JobCount
    count: Annotated[int, Meta(ge=1, le=PART_JOBS_MAX)]


class BatchInfo(Struct, frozen=True, kw_only=True):
    """The progress of a batch."""

    name: str
    submitter: str
    """The member whose batch it is; empty for a queue outside the realms."""
    total: int
    submitted: int
    """The jobs that the queue has taken so far."""
    finished: int
    """The jobs with a result."""
    failed: int
    """The jobs that have ended without one."""
    failing: int
    """The jobs that have failed at least once, and are being retried."""
    bytes: int = 0
    """About what its outcomes take in the broker's store."""
    is_cancelled: bool = False
    channel: str = ""
    """The channel whose workers run the jobs, and which has their dead letters; empty while there is none."""


def digest_of(bodies: Iterable[bytes]) -> str:
    """Return what tells a batch's bodies from others."""
    digest = hashlib.sha256()
    for body in bodies:
        digest.update(len(body).to_bytes(8) + body)
    return digest.hexdigest()[:32]


def call_digest(bodies_digest: str, key: str, tags: Iterable[str], headers: Mapping[str, object]) -> str:
    """Return what tells a batch from one whose workers would see other jobs. ``headers`` are in their JSON form.

    A batch that release 0.16 has stored has only the `digest_of` its bodies.
    """
    return digest_of([json.encode([bodies_digest, key, sorted(set(tags)), headers], order="sorted")])


def summed_batches(parts: Iterable[BatchInfo]) -> tuple[BatchInfo, ...]:
    """Add up what the shards of a queue have of each batch."""
    found: dict[tuple[str, str], BatchInfo] = {}
    for part in parts:
        key = part.submitter, part.name
        if (before := found.get(key)) is not None:
            counts = ("submitted", "finished", "failed", "failing", "bytes")
            sums = {name: getattr(before, name) + getattr(part, name) for name in counts}
            is_cancelled, channel = before.is_cancelled or part.is_cancelled, before.channel or part.channel
            part = replace(part, is_cancelled=is_cancelled, channel=channel, **sums)
        found[key] = part
    return tuple(found.values())


def only_submitter(name: str, batches: Iterable[BatchInfo]) -> str:
    """Return the member that has a batch of this name, if any. Raises ``ValueError`` if several have."""
    members = sorted({each.submitter for each in batches if each.name == name})
    if len(members) > 1:
        raise ValueError(f"several members have a batch {name!r}: name one of {', '.join(members[:8])}")
    return "".join(members)


def other_jobs_text(name: str) -> str:
    """Return the refusal of other jobs under a batch's name."""
    return (
        f"the batch {name!r} exists with other jobs, headers, key, tags or channel: choose another name, or delete "
        "that batch with `dep2p queue batch rm`"
    )
