"""A job keeps its id between sites, so a site skips one that comes both from a lost site and in its place."""

from hashlib import blake2b
from typing import Final

from cachetools import FIFOCache

from dep2p.protocols.mqtt.packets import MqttMessage

_TAKEN_MAX: Final = 16_384
_TAKEN_LATE_MAX: Final = 131_072


def job_id_of(message_id: bytes, share: str) -> int:
    """Return the id that all sites give to a message in one shared subscription."""
    return int.from_bytes(blake2b(message_id + share.encode(), digest_size=8).digest())


class TakenJobs:
    """The latest jobs that this site has taken in this run, and has not passed on."""

    def __init__(self) -> None:
        self._recent = FIFOCache[int, bool](_TAKEN_MAX)
        self._late = FIFOCache[int, bool](_TAKEN_LATE_MAX)

    def __contains__(self, job_id: int) -> bool:
        return job_id in self._recent or job_id in self._late

    def is_repeat(self, job: MqttMessage) -> bool:
        """Whether this site has a job already. A will is exempt, because its id recurs."""
        return bool(job.job_id) and not job.will_id and job.job_id in self

    def add(self, job_id: int, *, is_late: bool = False) -> None:
        """``is_late``: a lost site may have it too, and may return after any number of other jobs."""
        (self._late if is_late else self._recent)[job_id] = True

    def forget(self, job_id: int) -> None:
        """Accept a job again: the next site may send it back, or its publisher may replay it."""
        self._recent.pop(job_id, False)
        self._late.pop(job_id, False)
