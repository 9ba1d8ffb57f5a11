"""Decides when an author reassigns unconfirmed jobs (the messages of a group) to another member's worker. Pure.

Invariant: no job is taken from a member that can be reached and may still do it. So only an outage repeats a job.
"""

from collections.abc import Sequence
from typing import Annotated, Final

from msgspec import Meta, Struct

from dep2p.protocols.delivery.addressing import TopicGroupWorkers
from dep2p.types import PeerId

SITE_GONE_S: Final = 30 * 86_400.0
_WITHDRAWN_S: Final = 660.0
"""How long jobs stay with a site that no longer declares a worker. An MQTT broker gives such jobs up sooner, so a site
that still has not answered runs no broker."""
OFFERED_MAX: Final = 256


class JobOffer(Struct, frozen=True, array_like=True):
    """A busy member's offer to give waiting jobs back to their author, who can assign them to idle workers.

    The member starts none of these jobs until the author has said which jobs it takes back.
    """

    lane: int
    jobs: Annotated[list[tuple[int, int]], Meta(max_length=OFFERED_MAX)]
    """Each job as (its number in the lane, its seqno)."""


def surplus(backlog: int, other_backlogs: Sequence[int]) -> int:
    """Return how many of a member's jobs should go to idle workers, so that they and the member have equal shares.

    >>> surplus(60, [0, 0]), surplus(60, [1]), surplus(1, [0])
    (40, 0, 0)
    """
    idle = other_backlogs.count(0)
    return backlog * idle // (idle + 1)


class IdleMember(Struct, frozen=True, kw_only=True):
    """A member to which the author has assigned jobs, but which has no running worker for them."""

    peer: PeerId
    idle_s: float
    down_s: float | None
    is_gone: bool
    has_reported: bool
    """Whether the member has confirmed, since its worker ended, that it has no more results to report."""


def heirs_of_program(member: IdleMember, workers: TopicGroupWorkers) -> list[PeerId]:
    """Return the members that may take over a group's job from ``member``; an empty list if the job must stay."""
    is_free = member.has_reported or member.down_s is not None
    return workers.running if is_free and member.peer not in workers.running else []


def heirs_of_site(site: IdleMember, workers: TopicGroupWorkers, timeout_s: float, *, is_stored: bool) -> list[PeerId]:
    """Return the members that may take over a job of an MQTT shared subscription from ``site``; an empty list if the
    job must stay. A site that is online passes its jobs on by itself.

    ``is_stored``: whether the site has confirmed the job. An unconfirmed job may expire, so it may also go to a site
    whose clients are disconnected.
    """
    if site.is_gone:
        return [peer for peer in workers.preferred if peer != site.peer]
    has_withdrawn = site.idle_s >= _WITHDRAWN_S and site.peer not in (*workers.running, *workers.expected)
    if has_withdrawn or (site.down_s is not None and site.down_s >= timeout_s):
        return workers.running or ([] if is_stored else workers.standing_by)
    return []
