"""Wires up the components that track a realm's readers, and that redirect pending messages when readers change."""

from functools import cached_property, partial
from typing import Final

import trio

from dep2p.host.interface import Host
from dep2p.node.delivery.absent.awaited_crowd import AwaitedCrowd
from dep2p.node.delivery.absent.backfill import Backfill
from dep2p.node.delivery.absent.capture_replacement import CaptureReplacement
from dep2p.node.delivery.absent.ended_members import forget_ended_members
from dep2p.node.delivery.absent.eviction import Eviction
from dep2p.node.delivery.absent.member_replacement import MemberReplacement
from dep2p.node.delivery.absent.offline_publishes import OfflinePublishes
from dep2p.node.delivery.absent.subscribers import AbsentReaders
from dep2p.node.delivery.absent.unclaimed_copies import release_unclaimed
from dep2p.node.delivery.absent.vanished import VanishedReaders
from dep2p.node.delivery.accepting.audience_finder import AudienceFinder, OfflineReaders
from dep2p.node.delivery.lane_choice.reader_lanes import ReaderLanes
from dep2p.node.delivery.log.message_log import MessageLog
from dep2p.node.delivery.log.record_entry import sent_to_marks
from dep2p.node.delivery.migrations.inferred_readers import InferredReaders
from dep2p.node.delivery.migrations.misplaced import move_misplaced
from dep2p.node.delivery.programs.seats import ProgramSeats
from dep2p.node.delivery.readers.discovery import ReaderDiscovery
from dep2p.node.delivery.readers.known import KnownReaders
from dep2p.node.delivery.readers.links import ReaderLinks
from dep2p.node.delivery.readers.own_table import OwnTable
from dep2p.node.delivery.readers.seen_subscribers import SeenSubscribers
from dep2p.node.delivery.readers.table_flushes import TableFlushes
from dep2p.node.delivery.readers.unread_topics import UnreadTopics
from dep2p.node.history.capture.service import Captures
from dep2p.node.pubsub.service import PubSub
from dep2p.node.pubsub.topic_readers import TopicReaders
from dep2p.node.realm.interface import MemberEvent
from dep2p.node.realm.membership import Membership
from dep2p.protocols.delivery.lanes import CLIENT_LANES
from dep2p.protocols.delivery.outcome_codes import MEMBER_LEFT
from dep2p.protocols.delivery.readers.directory import MemberReaders
from dep2p.protocols.delivery.readers.rows import ReaderRow, RowState
from dep2p.protocols.realm.statement import TopicGroup
from dep2p.types import PeerId
lazy from dep2p.node.delivery.absent.spare_copies import SpareCopies
lazy from dep2p.node.delivery.jobs.held_jobs import HeldJobs
lazy from dep2p.node.delivery.jobs.moves import JobMoves

_FIRST_CONTACT_S: Final = 4.0
_POLL_S: Final = 0.05


class RealmReaders:
    """Owns the components that track a realm's readers. Call `restore` after `restore_log`, and then `run`."""

    def __init__(
        self,
        log: MessageLog,
        host: Host,
        pubsub: PubSub,
        membership: Membership,
        subscribers: TopicReaders,
        captures: Captures,
        seats: ProgramSeats,
    ) -> None:
        context = log.context
        self._log = log
        self._host = host
        self._pubsub = pubsub
        self._membership = membership
        self._subscribers = subscribers
        self._captures = captures
        self._seats = seats
        membership.on_loaded = self._on_loaded
        self._first_turn = trio.StrictFIFOLock()
        known = KnownReaders(context, membership, pubsub.hubs)
        self.known: KnownReaders = known
        captures.directory = known.directory
        self._own_table: OwnTable | None = None
        self._links = ReaderLinks(
            context, host, known, pubsub.hubs, lambda: self.discovery.changed(), self._declare_own
        )
        self.seen: SeenSubscribers = SeenSubscribers(context, pubsub, membership, known, self._links)
        self._inferred = InferredReaders(known, self._links, self.seen, captures, pubsub.hubs)
        self.discovery: ReaderDiscovery = ReaderDiscovery(
            host, membership, pubsub.hubs, self._links, lambda: self.unaddressed.end_if_in_touch()
        )
        pubsub.flushes.tables = TableFlushes(self._links, self.discovery, pubsub, membership.topology)
        self._membership.admission.on_first_link = self._expect_admission
        pubsub.hold_queued_by(UnreadTopics(known, self._links, self.discovery, pubsub))
        known.subscribers.append(lambda _member, _old, _new: pubsub.release_queued())
        self.lanes: ReaderLanes = ReaderLanes(log, known)
        self._backfill = Backfill(log, self.lanes.clients, lambda topic: sent_to_marks(known.directory.of_topic(topic)))
        self.vanished: VanishedReaders = VanishedReaders(log, known, self.lanes, self._backfill)
        self.absent: AbsentReaders = AbsentReaders(log, known, self.lanes, self._backfill)
        self.crowd: AwaitedCrowd = AwaitedCrowd(log, self.absent)
        absences = self.vanished.absences
        self.unaddressed: OfflinePublishes = OfflinePublishes(
            log, known, self.discovery, self.lanes, self._backfill, absences
        )
        self.eviction: Eviction = Eviction(
            log, known, self.absent, self.unaddressed, lambda each: self.spare.has_other_copy(each)
        )
        member_replacement = MemberReplacement(log, known, self.lanes, self._backfill, self.unaddressed.first_seqno)
        self.capture_replacement: CaptureReplacement = CaptureReplacement(
            log, known, self.lanes, self._backfill, member_replacement, lambda: self.unaddressed.whole_since_s
        )
        # In the order of their messages: what waits for another capture is older.
        known.subscribers.append(self.absent.on_listing)
        known.subscribers += self.capture_replacement.on_listing, self.unaddressed.on_listing
        known.subscribers.append(self.vanished.on_listing)  # it ends an absence that the one before must still see
        known.subscribers += self._tell_groups, self._tell_gaps, partial(release_unclaimed, log, known)
        self.finder: AudienceFinder = AudienceFinder(
            known,
            self.discovery,
            self.capture_replacement,
            pubsub,
            subscribers,
            captures,
            OfflineReaders(
                absences,
                self.absent,
                lambda: context.journal.is_durable and (pubsub.hubs.is_leaf or membership.is_intermittent),
            ),
        )

    @cached_property
    def held_jobs(self) -> "HeldJobs":
        """Keeps spare copies of the jobs that MQTT sites have stored. It is created on first use."""
        return HeldJobs(self._log, self.known, self.lanes)

    @cached_property
    def spare(self) -> "SpareCopies":
        """Knows which messages an absent copy of a capture can do without. It is created on first use."""
        return SpareCopies(self._log, self._captures.can_fetch, self.known)

    def restore(self) -> None:
        """Load the stored readers of all members, and resume the backfills that a restart has interrupted."""
        self.known.restore()
        self._links.restore()
        self.lanes.restore()
        self.lanes.clients.restore()
        self.capture_replacement.restore()
        self.unaddressed.restore()
        self.vanished.restore()
        self.absent.restore()
        self.crowd.restore()
        self._backfill.resume()
        move_misplaced(self._log, self._backfill)
        self.seen.restore()
        self._inferred.restore()

    async def run(
        self, undeclared: list[ReaderRow], *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Run the tasks that track readers, until cancelled.

        ``undeclared`` lists this node's readers before the restart. It is used only if no table of them is stored, as
        after an upgrade from release 0.5.0.
        """
        end = self._membership.subscribe(self._on_member)
        try:
            async with trio.open_nursery() as nursery:
                self._own_table = OwnTable(
                    self._log.context, self._seats, self.known, self._pubsub.joined, self._captures, undeclared
                )
                nursery.start_soon(self._own_table.run)
                await nursery.start(self.known.run)
                await nursery.start(self._links.run)
                await nursery.start(self.seen.run, self._inferred.review)
                if not self._pubsub.hubs.is_leaf:
                    self._subscribers.first_contact, self._subscribers.must_connect = self._meet_subscribers, True
                nursery.start_soon(self.unaddressed.run)
                nursery.start_soon(self.vanished.run)
                nursery.start_soon(self.absent.run)
                nursery.start_soon(forget_ended_members, self._log, self.known, self.vanished)
                if self._membership.has_transient_identity:
                    from dep2p.node.delivery.readers.reconnection_warning import ReconnectionWarning

                    nursery.start_soon(ReconnectionWarning(self._host, self._membership, self.known).run)
                nursery.start_soon(self.capture_replacement.run)
                nursery.start_soon(self._move_jobs)
                nursery.start_soon(self.eviction.run)
                task_status.started()
        finally:
            end()

    def _declare_own(self) -> None:
        if self._own_table is not None:
            self._own_table.declare_now()

    async def _move_jobs(self) -> None:
        await self.lanes.busy_job_lanes()
        await JobMoves(self._log, self.known, self.lanes).run()

    def _on_loaded(self) -> None:
        self.seen.note_change()
        self._inferred.on_loaded()
        self.known.discount_downtime()
        self.known.review_all()
        self.discovery.start()

    def freeze(self) -> None:
        """Keep this node's readers declared while it shuts down, so that authors go on keeping messages for them."""
        self.seen.save()
        if self._own_table is None:
            return
        if self._log.context.journal.is_durable:
            self._own_table.freeze()
            self._pubsub.interest.keep_own()
        else:
            self._own_table.retire_workers()

    def _tell_groups(self, member: PeerId, old: MemberReaders, new: MemberReaders) -> None:
        """Pass on a member's joins and leaves. The tables that a node fetches at its start are no news."""
        is_news = self._links.is_complete and new.table.signature and new.table.stamp != old.table.stamp
        if is_news and member != self.known.own and (groups := self._pubsub.groups) is not None:
            for row in old.running_workers ^ new.running_workers:
                groups.note_worker(member, TopicGroup(row.filter, row.group), is_reading=row in new.running_workers)

    def _tell_gaps(self, member: PeerId, old: MemberReaders, new: MemberReaders) -> None:
        """Report its losses to a member that is back. A leaf without its record gets no event for that."""
        if old.away_since_s is not None and new.away_since_s is None:
            self._log.unconfirmed.pursue(member)

    def _on_member(self, event: MemberEvent) -> None:
        if event.kind != "changed" and not self._links.is_complete:
            self.discovery.changed()
        is_gone = event.kind in ("left", "expired") and not self._membership.topology.is_leaf
        if is_gone and not self._membership.topology.is_expected_back(event.peer):
            self._fail_readings(event.peer)

    def _fail_readings(self, member: PeerId) -> None:
        """Fail the MQTT clients' messages for a member that has left, which would otherwise wait for 30 days."""
        for lane in self._log.lanes_of(member):
            if lane.lane in CLIENT_LANES:
                self._log.outcomes.fail_all(lane, MEMBER_LEFT)

    def _expect_admission(self) -> None:
        """Let the next publishes wait for a member that has connected to this lone node, and is not admitted yet."""
        if self.discovery.expect_admission() and not self._pubsub.hubs.is_leaf:
            self._subscribers.first_contact, self._subscribers.must_connect = self._meet_subscribers, True

    async def _meet_subscribers(self, topic: str) -> None:
        """Delay the first best-effort publishes after a start or a meeting, until gossip can reach the readers."""
        async with self._first_turn:  # concurrent publishes keep their order
            if self.discovery.is_starting:
                await self.discovery.learn(topic, _FIRST_CONTACT_S)
            if await self.discovery.wait_for_admission():
                await self.discovery.learn(topic, _FIRST_CONTACT_S, waits_again=True)
            while self.discovery.is_starting and self._lacks_way(topic):  # noqa: ASYNC110  (once in a life)
                await trio.sleep(_POLL_S)
            if not self._first_turn.statistics().tasks_waiting:
                self._subscribers.first_contact = None

    def _lacks_way(self, topic: str) -> bool:
        members = self.known.members_of(topic)
        reading = {each.peer for each in members if each.is_up and any(row.state is RowState.OPEN for row in each.rows)}
        return not reading.issubset(self._subscribers.present(topic))
