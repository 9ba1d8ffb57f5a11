"""Puts what is wrong with this node's membership of a realm into sentences, which `dep2p check` shows.

It only reads the other parts, and works each sentence out anew, so a problem disappears with its cause. In order:

1. *Clones*: two nodes run with one identity, which is this node's or another member's.
2. What the *ledger*, the realm's signed list of members, says about this node, and why peers were not admitted. A node
   that was removed reports only the ledger's sentences, since all else follows from that.
3. Peers with which the handshake fails, that sent too many records of unknown members, or whose release is too old.
4. Problems with hubs, with members that cannot be reached, and with the file of members.
5. While no member is connected, why the *introducers* were not reached. They are the peers that an invite or the
   realm's file names as members.

Two of these are also logged: a clone when it is noticed, and the last once each time that the node is left alone.
"""

import logging
from typing import Final, Literal

import trio
from msgspec import Struct

from dep2p.calls.credentials import Realm
from dep2p.errors.outside_text import one_line, printable
from dep2p.host.interface import (
    Host,
)
from dep2p.node.realm.handshake_scheduler import HandshakeScheduler
from dep2p.node.realm.handshakes import Handshakes
from dep2p.node.realm.ledger.report import ledger_problems
from dep2p.node.realm.ledger.service import AdmissionService
from dep2p.node.realm.ledger.standing import LedgerStanding
from dep2p.node.realm.member_files import MemberFiles
from dep2p.node.realm.topology import Topology
from dep2p.protocols.realm.handshake import too_old_text
from dep2p.protocols.realm.ledger.admission import RealmAdmission
from dep2p.protocols.realm.member_table import MemberTable
from dep2p.protocols.realm.record_store import UNPROVED_PER_INTRODUCER_MAX
from dep2p.types import PeerId

PROBLEMS_MAX: Final = 8
"""The most sentences of one kind."""

_logger = logging.getLogger("dep2p.realm")


class RealmProblem(Struct, frozen=True):
    """One thing that is wrong."""

    text: str
    kind: Literal["on_hold", "old_release", "unreached", "other"] = "other"
    """What `dep2p doctor` chooses its advice by."""


class ProblemSources(Struct, frozen=True, kw_only=True):
    """The parts of a membership in which problems show."""

    host: Host
    table: MemberTable
    topology: Topology
    handshakes: Handshakes
    scheduler: HandshakeScheduler
    files: MemberFiles
    admission: AdmissionService
    ledger_core: RealmAdmission
    standing: LedgerStanding


class MembershipProblems:
    """Describes the problems of one membership."""

    def __init__(self, realm: Realm, sources: ProblemSources) -> None:
        self._realm = realm
        self._host = sources.host
        self._table = sources.table
        self._topology = sources.topology
        self._introducers = sources.topology.introducers
        self._handshakes = sources.handshakes
        self._verified = sources.handshakes.verified
        self._scheduler = sources.scheduler
        self._files = sources.files
        self._admission = sources.admission
        self._core = sources.ledger_core
        self._standing = sources.standing
        self._has_logged_alone = False

    def all(self) -> tuple[RealmProblem, ...]:
        """Return each present problem."""
        own = ledger_problems(self._core, self._host.peer_id, self._admission.time().now_ms)
        if self._standing.is_removed(self._host.peer_id):
            return tuple(map(RealmProblem, own))
        now, too_old = trio.current_time(), self._too_old()
        cloned = [] if self._table.own_clone is None else [self._host.peer_id]
        clones = map(self._clone_problem, [*cloned, *self._table.clone_reports.members(now)][:PROBLEMS_MAX])
        return (
            *map(RealmProblem, (*clones, *own, *self._admission.problems()[:PROBLEMS_MAX])),
            *(RealmProblem(text, "on_hold") for text in self._admission.holds()[:PROBLEMS_MAX]),
            *map(RealmProblem, self._of_peers(now, too_old)),
            *(RealmProblem(too_old_text(peer), "old_release") for peer in too_old[:PROBLEMS_MAX]),
            *map(RealmProblem, (*self._topology.problems(), *self._topology.unreached.problems())),
            *(() if self._files.problem is None else (RealmProblem(self._files.problem),)),
            *self._unreached(),
        )

    def _of_peers(self, now: float, too_old: list[PeerId]) -> list[str]:
        """Describe the peers with which the handshake fails, and those that have sent too many records."""
        refusals = [each for each in self._scheduler.refusals() if each.peer not in too_old]
        texts = [
            f"no realm handshake with {refusal.peer}: {refusal.reason}; "
            f"retrying in {max(0.0, refusal.retry_at - now):.0f} s"
            for refusal in refusals[:PROBLEMS_MAX]
        ]
        more = len(refusals) - len(texts)
        texts += [f"the same applies to {more} more peers"] if more else []
        texts += [
            f"{peer} sent records of {UNPROVED_PER_INTRODUCER_MAX} members that are down and that this node has never "
            "connected to, so further ones are listed only when they are up. A realm with a ledger lists them all"
            # Members that have used up their quota of records about others; not the peers of an invite.
            for peer in self._table.full_introducers()[:PROBLEMS_MAX]
        ]
        return texts

    def log_clone(self, peer: PeerId) -> None:
        """Log that a clone of a member, or of this node, was noticed."""
        _logger.warning("realm %r: %s", self._realm.name, one_line(self._clone_problem(peer)))

    def _clone_problem(self, peer: PeerId) -> str:
        remedy = (
            "Stop the copy, run `dep2p id --renew` there, and let it join again. A program with an embedded node can "
            "move its data directory aside instead (docs/howto/ship.md)"
        )
        clone = self._table.own_clone
        if peer != self._host.peer_id or clone is None:
            who = f"{name} ({peer})" if (name := self._standing.name_of(peer)) else peer
            return f"two nodes are running with the identity of the member {who}, so each misses messages. {remedy}"
        at = f", at {printable(clone.addrs[0].removesuffix(f'/p2p/{peer}'))}" if clone.addrs else ""
        return (
            f"another node is running with this node's identity{at}, so each misses messages. A data directory or disk "
            f"image was copied. {remedy}"
        )

    def _unreached(self) -> list[RealmProblem]:
        """While no member is connected: which peers this node has tried, and why each was not reached."""
        if self._verified:
            return []
        others = sum(peer != self._host.peer_id for peer in self._core.roster.valid)
        if others and all(
            map(self._standing.is_removed, (*self._introducers, *(entry.peer for entry in self._table.book)))
        ):
            text = (
                f"the ledger lists {others} other members, but this node knows the address of none. Wait until one "
                "dials it, or run `dep2p peer connect` with a member's address"
            )
            return [RealmProblem(text)]
        failures = [(peer, self._host.dial_failure(peer)) for peer in self._introducers]
        failed = [(peer, why) for peer, why in failures if why is not None]
        texts = [
            f"no member of the realm is connected: dialing {peer} failed: {why}; retrying"
            for peer, why in failed[:PROBLEMS_MAX]
        ]
        more = len(failed) - len(texts)
        texts += [f"the same applies to {more} more peers"] if more else []
        return [RealmProblem(text, "unreached") for text in texts]

    def log_when_alone(self) -> None:
        """Log once that no member is connected, when each peer of the invite was tried."""
        if self._verified:
            self._has_logged_alone = False
        elif not self._has_logged_alone and self._introducers:
            failures = [self._host.dial_failure(peer) for peer in self._introducers]
            if None not in failures:
                self._has_logged_alone = True
                for problem in self._unreached():
                    _logger.warning("realm %r: %s", self._realm.name, one_line(problem.text))

    def _too_old(self) -> list[PeerId]:
        """Return the members whose release this node has refused."""
        return [peer for peer in self._handshakes.too_old() if not self._standing.is_removed(peer)]
