"""Copies of the jobs that another site should do. Each is kept until that site says that it has done the job.

A site has such a copy when a `JobElection` selects another one, or it passes a job on before it has that site's table.
Sites may disagree on whose turn it is. One that is asked about a job that it never took waives it, and the asker takes
the job once all have done so, as in the mutual exclusion of Ricart and Agrawala (1981).
"""

from collections import OrderedDict
from collections.abc import Iterator, Mapping
from enum import IntEnum
from heapq import heappop, heappush
from typing import Final

from msgspec import Struct

from dep2p.protocols.mqtt.backlog import BrokerSpace
from dep2p.protocols.mqtt.packets import MqttMessage
from dep2p.protocols.mqtt.session import message_bytes
from dep2p.protocols.services.group_choice import chosen_reader
from dep2p.types import PeerId

COPY_KEY: Final = "copy:"
DONE_KEY: Final = "done:"
REFUSED_KEY: Final = "refused:"
REFUSED_RANGE_KEY: Final = "refused range:"
_FIRST_PAUSE_S: Final = 1.0
_PAUSE_MAX_S: Final = 30.0
_PAST_MAX: Final = 131_072
_REFUSED_MAX: Final = 32_768
_DONE_PAGE_ITEMS: Final = 128


class JobState(IntEnum):
    """A site's answer about a job."""

    WAIVED = 0
    DONE = 1
    HELD = 2
    UNDECIDED = 3


class JobCopy(Struct, array_like=True):
    """A job, and the site that should do it."""

    peer: PeerId
    share: str
    message: MqttMessage
    message_id: bytes = b""
    """It ranks the sites. Empty if this site has passed the job on."""
    is_taken: bool = False
    """Whether that site is known to have had it."""
    waived: tuple[PeerId, ...] = ()
    pause_s: float = _FIRST_PAUSE_S


JobOrigin = tuple[PeerId, bytes]
"""The author of a program's message, and its sequence number."""


class JobRefusal(Struct, array_like=True, gc=False):
    """A job that has met a full backlog."""

    at_s: float
    share: str
    origin: JobOrigin | None


class JobCopies:
    """The copies of one site, which are stored with its sessions."""

    def __init__(self, space: BrokerSpace, own: PeerId) -> None:
        self._space = space
        self._own = own
        self._size_bytes = 0
        self._due: list[tuple[float, int]] = []
        self._past: OrderedDict[tuple[str, int], JobState] = OrderedDict()
        self._refused: OrderedDict[int, JobRefusal] = OrderedDict()
        self.refused_ranges: dict[str, tuple[bytes, bytes]] = {}
        """Of older refusals, only the lowest and highest sequence number, by author and shared subscription."""
        self._by_site: dict[tuple[PeerId, str], dict[int, JobCopy]] = {}
        self.by_id: dict[int, JobCopy] = {}
        self._done_page = 0
        self._done: dict[str, list[int]] = {}
        """The ids in the last stored page, by shared subscription."""

    def has_room(self, size_bytes: int) -> bool:
        """Whether another copy fits. Together they have the room of one backlog."""
        return self._space.has_room(self._size_bytes, size_bytes)

    def keep(self, copy: JobCopy, now: float) -> None:
        """Store a copy, and ask about it soon."""
        job_id = copy.message.job_id
        self.drop(job_id)
        self.by_id[job_id] = self._by_site.setdefault((copy.peer, copy.share), {})[job_id] = copy
        self._charge(message_bytes(copy.message))
        self._space.journal.put(f"{COPY_KEY}{job_id}", lambda: copy, is_urgent=not copy.is_taken)
        heappush(self._due, (now + _FIRST_PAUSE_S, job_id))

    def drop(self, job_id: int) -> None:
        """Delete a copy, if there is one."""
        if (copy := self.by_id.pop(job_id, None)) is not None:
            del self._by_site[copy.peer, copy.share][job_id]
            if not self._by_site[copy.peer, copy.share]:
                del self._by_site[copy.peer, copy.share]
            self._charge(-message_bytes(copy.message))
            self._space.journal.put(f"{COPY_KEY}{job_id}", None, is_urgent=False)

    def _charge(self, size_bytes: int) -> None:
        self._size_bytes += size_bytes
        self._space.charge(size_bytes, "")

    def of_site(self, peer: PeerId) -> dict[str, dict[int, JobCopy]]:
        """Return the copies of a site's jobs, by shared subscription."""
        return {share: copies for (each, share), copies in self._by_site.items() if each == peer}

    def take_due(self, now: float) -> Iterator[JobCopy]:
        """Yield the copies to ask about, each once until it is `answered`. The clock may have been set back."""
        while self._due and not now < self._due[0][0] <= now + _PAUSE_MAX_S:
            if (copy := self.by_id.get(heappop(self._due)[1])) is not None:
                yield copy

    def answered(self, peer: PeerId, job_id: int, state: JobState, now: float) -> JobCopy | None:
        """Act on a site's answer. Returns the copy if the site has waived the job."""
        if (copy := self.by_id.get(job_id)) is None or copy.peer != peer:
            return None
        if state in (JobState.WAIVED, JobState.DONE):
            self.drop(job_id)
            if state is JobState.DONE:
                self.remember(copy.share, job_id, state)
            return copy if state is JobState.WAIVED and not copy.is_taken else None
        copy.is_taken |= state is JobState.HELD
        heappush(self._due, (now + copy.pause_s, job_id))
        copy.pause_s = min(2 * copy.pause_s, _PAUSE_MAX_S)
        return None

    def is_known(self, share: str, job_id: int) -> bool:
        """Whether this site has had a job, or has left it to another."""
        return job_id in self._space.held_jobs or (share, job_id) in self._past or job_id in self.by_id

    def renew(self, share: str, job_id: int) -> bool:
        """Forget the answer about a job whose id is used again. Returns False if this site has waived it meanwhile."""
        return self._past.pop((share, job_id), None) is not JobState.WAIVED

    def remember(self, share: str, job_id: int, state: JobState) -> None:
        """Note the answer about a job that is in no backlog."""
        self._past[share, job_id] = state
        if len(self._past) > _PAST_MAX:
            self._past.popitem(last=False)

    def note_refused(self, job_id: int, refusal: JobRefusal) -> None:
        """Store that a job has met a full backlog. All sites take it for done, but its publisher may replay it."""
        journal = self._space.journal
        self._refused[job_id] = refusal
        journal.put(f"{REFUSED_KEY}{job_id}", lambda: refusal)
        if len(self._refused) <= _REFUSED_MAX:
            return
        oldest_id, oldest = self._refused.popitem(last=False)
        journal.put(f"{REFUSED_KEY}{oldest_id}", None)
        if oldest.origin is not None:
            author, seqno = oldest.origin
            key = author + oldest.share
            low, high = self.refused_ranges.get(key, (seqno, seqno))
            self.refused_ranges[key] = min(low, seqno), max(high, seqno)
            journal.put(REFUSED_RANGE_KEY + key, lambda: self.refused_ranges[key])

    def take_refused(self, share: str, job_id: int, origin: JobOrigin | None) -> bool:
        """Undo `note_refused`, and return whether the job may have been refused. A wrong True only repeats it."""
        if self._refused.pop(job_id, None) is not None:
            self._space.journal.put(f"{REFUSED_KEY}{job_id}", None)
            return True
        if not self.refused_ranges or origin is None or job_id in self._space.held_jobs:
            return False
        author, seqno = origin
        bounds = self.refused_ranges.get(author + share)
        return bounds is not None and bounds[0] <= seqno <= bounds[1]

    def restore_refused(self, refusals: Mapping[int, JobRefusal]) -> None:
        """Take what `note_refused` has stored, by the id in its key."""
        self._refused.update(sorted(refusals.items(), key=lambda each: each[1].at_s))

    def store_done(self, share: str, job_id: int) -> None:
        """Store that a job has left its backlog, for a site that asks about it after this one's restart."""
        if self._past.get((share, job_id)) is not JobState.DONE:
            return
        journal, held = self._space.journal, self._space.held_jobs
        if not self._done or sum(map(len, self._done.values())) >= _DONE_PAGE_ITEMS:
            self._done_page, self._done = self._done_page + 1, {}
            journal.put_deferred(f"{DONE_KEY}{self._done_page - _PAST_MAX // _DONE_PAGE_ITEMS}", None)
        page = self._done
        page.setdefault(share, []).append(job_id)

        def finished() -> dict[str, list[int]]:
            """A job may only have moved to another worker."""
            return {text: [each for each in ids if each not in held] for text, ids in page.items()}

        journal.put_deferred(f"{DONE_KEY}{self._done_page}", finished)

    def restore_done(self, pages: Mapping[int, dict[str, list[int]]]) -> None:
        """Take what `store_done` has stored, by the number in its key."""
        self._done_page = max(pages, default=0)
        for number in sorted(pages):
            for share, ids in pages[number].items():
                for job_id in ids:
                    self.remember(share, job_id, JobState.DONE)

    def answer(self, asker: PeerId, share: str, job_id: int, *, may_take: bool) -> JobState:
        """Tell a site about a job. Of two sites that ask each other, only one gives way."""
        copy = self.by_id.get(job_id)
        if job_id in self._space.held_jobs:
            return JobState.HELD
        if self._past.get((share, job_id)) is JobState.DONE or (copy is not None and not copy.message_id):
            return JobState.DONE
        if copy is not None and chosen_reader((self._own, asker), copy.message_id) == self._own:
            return JobState.UNDECIDED
        if may_take:
            self.remember(share, job_id, JobState.WAIVED)
        return JobState.WAIVED
