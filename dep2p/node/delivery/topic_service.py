"""Reliable publishes, of programs and of MQTT clients: finds their readers, and appends them to the log."""

from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import cached_property, partial
from itertools import groupby
from typing import Final

import trio
from msgspec import structs

from dep2p.base.arguments import as_bytes
from dep2p.base.concurrency.wait_queue import Sleeper
from dep2p.base.topic_patterns import has_wildcard, matches
from dep2p.errors import AccessDeniedError, Dep2pError, NoPeersSubscribedError, NotCapturedError
from dep2p.gossipsub.headers import NO_HEADERS, MessageHeaders
from dep2p.gossipsub.topic_names import check_topic_length
from dep2p.node.delivery.absent.awaited_crowd import AwaitedCrowd
from dep2p.node.delivery.absent.capture_replacement import CaptureReplacement
from dep2p.node.delivery.absent.offline_publishes import OfflinePublishes
from dep2p.node.delivery.accepting.audience import Audience
from dep2p.node.delivery.accepting.audience_cache import AudienceCache
from dep2p.node.delivery.accepting.audience_finder import BrokerShares, ClientPublish, ProgramPublish
from dep2p.node.delivery.accepting.parts import PublisherParts
from dep2p.node.delivery.accepting.topic_entry import TopicEntry
from dep2p.node.delivery.jobs.intake import JobIntake
from dep2p.node.delivery.jobs.offers import JobOffers
from dep2p.node.delivery.log.entry import AppendedPublishes
from dep2p.node.delivery.programs.filters import ProgramFilters
from dep2p.node.delivery.programs.local_programs import LocalPrograms
from dep2p.node.delivery.readers.discovery import ReaderDiscovery
from dep2p.node.delivery.readers.seen_subscribers import SeenSubscribers
from dep2p.node.delivery.realm_readers import RealmReaders
from dep2p.node.delivery.receipts import Receipt, TopicPublish
from dep2p.node.delivery.receiving.topic_receiver import TopicReceiver
from dep2p.node.delivery.route_choice import MemberRoutes
from dep2p.node.delivery.sending.sender import LaneUploads, PeerSender
from dep2p.node.delivery.service import ReliableDelivery, checked_ttl_s
from dep2p.node.delivery.types import FillingRoom, TopicDraft
from dep2p.node.history.capture.service import Captures
from dep2p.node.messaging.service import Messaging
from dep2p.node.pubsub.service import PubSub
from dep2p.node.pubsub.topic_readers import TopicReaders
from dep2p.node.pubsub.validation import IN_VALIDATOR
from dep2p.node.pubsub.viewers import VIEWER_NAME
from dep2p.node.realm.membership import Membership
from dep2p.node.tracing.event_log import PROGRAM
from dep2p.protocols.delivery.lanes import HELD_JOB_LANES, UNASKED_LANE
from dep2p.protocols.delivery.readers.rows import ReaderKind, ReaderRow
from dep2p.protocols.rights.right_set import RightKind, denial_text
from dep2p.storage.delivery_store import OVERHEAD_BYTES
from dep2p.topic_types import Acknowledgement, WaitFor
from dep2p.types import PeerId
lazy from dep2p.node.delivery.accepting.topic_batches import append_batch
lazy from dep2p.node.delivery.forwarding.holder import ParcelKeeper
lazy from dep2p.node.delivery.forwarding.leaf import LeafUploads
lazy from dep2p.node.delivery.mesh.author import MeshAuthor
lazy from dep2p.node.delivery.mesh.forwarder import MeshForwarder

_OWN_HEADERS_BYTES: Final = 32
"""The bytes reserved for dep2p's own headers on a publish that is sent singly, not counting the topic's name."""
_POLL_S: Final = 0.05
_ASK_S: Final = 4.0
_CLIENT_ASK_S: Final = 1.0
"""How long a publish waits for a running lookup of its readers."""


def _checked_options(by: Acknowledgement) -> float:
    """Validate a publish's options, and return its time to live, or 0 for the default. Raises ``ValueError``."""
    wait_for = by.wait_for
    if wait_for not in ("all", "any") and (type(wait_for) is not int or wait_for < 1):
        raise ValueError(f'wait_for is {wait_for!r}: it must be "all" or "any", or a number of copies from 1 on')
    return 0.0 if by.ttl_s is None else checked_ttl_s(by.ttl_s)


class DeliveryTopics:
    """Reliable publishes in one realm. It implements `DeliveryOfTopics`, and registers with pub/sub."""

    def __init__(
        self,
        delivery: ReliableDelivery,
        pubsub: PubSub,
        membership: Membership,
        messaging: Messaging,
        subscribers: TopicReaders,
        captures: Captures,
        find_peer: Callable[[str], Awaitable[PeerId]],
    ) -> None:
        log = self._log = delivery.log
        self._find_peer = find_peer
        self._pubsub = pubsub
        self._membership = membership
        self._subscribers = subscribers
        self._captures = captures
        self._rights = membership.rights
        context = log.context

        def resend(name: str) -> None:
            delivery.inbound.app_came(("topic", name))

        self._programs = LocalPrograms(log, pubsub, resend)
        self.program_filters: ProgramFilters = self._programs.filters
        self.readers: RealmReaders = RealmReaders(
            log, delivery.host, pubsub, membership, subscribers, captures, self._programs.seats
        )
        jobs = JobIntake(context, pubsub, resend, JobOffers(messaging, log, self.readers.known, self.readers.lanes))
        self.receiver: TopicReceiver = TopicReceiver(log, pubsub, membership, captures, self._programs, jobs)
        self.seen: SeenSubscribers = self.readers.seen
        self.discovery: ReaderDiscovery = self.readers.discovery
        self._known = self.readers.known
        self.is_up: Callable[[PeerId], bool] = self._known.is_up
        self._finder = self.readers.finder
        self.parts: PublisherParts = PublisherParts(
            self._rights.own,
            log,
            pubsub,
            captures,
            self.readers.lanes,
            self._programs.intake,
            self._finder,
            self.readers.vanished,
            self.readers.absent,
            self.readers.unaddressed,
            self.readers.crowd,
            lambda: self.readers.spare,
            self._known.is_up,
        )
        self._calls: deque[Sleeper] = deque()
        """The publishes that are looking for their readers. They append in the order of their starts."""
        self._audiences = AudienceCache(self._finder, self._state_of_readers)
        # Pub/sub is built first, also where there is no delivery, and each of the two calls the other.
        pubsub.reliable, pubsub.joined.outcomes = self, self._programs.outcomes
        self._host = delivery.host
        self._upload_parcels: Callable[[], Awaitable[None]] | None = None
        self.unaddressed: OfflinePublishes = self.readers.unaddressed
        self.capture_replacement: CaptureReplacement = self.readers.capture_replacement
        self.crowd: AwaitedCrowd = self.readers.crowd
        self.uploads: LaneUploads | None = None
        captures.bringing_s = lambda peer, pattern: self.readers.spare.bringing_s(peer, pattern)
        if pubsub.hubs.is_leaf and log.context.journal.is_durable:
            self.uploads = uploads = LeafUploads(log, membership)
            self._upload_parcels = uploads.parcels.run
        elif not pubsub.hubs.is_leaf:
            self.uploads = MemberRoutes(log, self.readers, pubsub.params.d_hi, lambda: self._mesh_author)

    @cached_property
    def _mesh(self) -> "MeshForwarder":
        return MeshForwarder(
            self._log.context,
            self._pubsub,
            self._membership,
            self.receiver.forwarded,
            lambda report: self._mesh_author.on_cursor(report),
        )

    @cached_property
    def _mesh_author(self) -> "MeshAuthor":
        return MeshAuthor(self._log, self._mesh)

    @cached_property
    def _parcels(self) -> "ParcelKeeper":
        return ParcelKeeper(self._log, self._membership)

    def parcels(self) -> "ParcelKeeper":
        """See `TopicSide`."""
        return self._parcels

    def jobs_confirmed(self, lane: PeerSender, jobs: list[Receipt]) -> None:
        """See `TopicSide`."""
        self.readers.held_jobs.keep_confirmed(lane, jobs)

    def note_failure(self, message: Receipt) -> None:
        """See `TopicSide`."""
        self.readers.spare.note_failure(message)

    # Life

    def restore(self) -> None:
        """See `DeliveryOfTopics`."""
        self._programs.restore()
        self.readers.restore()
        if self.uploads is not None:
            for lane in filter(self._log.recalls.is_due, list(self._log.lanes.values())):
                self.uploads.recall(lane)

    def _undeclared_rows(self) -> list[ReaderRow]:
        programs = [ReaderRow(name) for name in self._programs.filters.names()]
        return programs + [ReaderRow(name, ReaderKind.SESSIONS) for name in self.receiver.broker.names()]

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled. The log and the captures must be running."""
        context = self._log.context
        self._pubsub.interest.expect_own(self._is_expected)
        try:
            async with trio.open_nursery() as nursery:
                await nursery.start(self.readers.run, self._undeclared_rows())
                self.receiver.started.set()
                if not self._pubsub.hubs.is_leaf:
                    # Each is looked up when a stream comes, since most nodes never load it.
                    uploads = partial(context.accept, lambda stream: self._parcels.serve(stream))
                    mesh = partial(context.accept, lambda stream: self._mesh.links.serve(stream))
                    self._host.set_stream_handler(context.upload_protocol, uploads)
                    self._host.set_stream_handler(context.mesh_protocol, mesh)
                if self._upload_parcels is not None:
                    nursery.start_soon(self._upload_parcels)
                task_status.started()
        finally:
            self._host.remove_stream_handler(context.upload_protocol)
            self._host.remove_stream_handler(context.mesh_protocol)

    async def drain(self) -> None:
        """Prepare for shutdown: store the known subscribers and the seats, and finish the uploads to holders.

        A leaf also waits for direct deliveries to its readers, because it may only ever run briefly.
        """
        self.readers.freeze()
        hubs, log = self._pubsub.hubs, self._log
        is_hub_of_leaves = self._membership.topology.is_leaf and not hubs.is_leaf
        waiting = [each for each in log.listed_lanes() if each.backlog and each.peer != self._rights.own]
        lanes = [] if is_hub_of_leaves else waiting
        with trio.move_on_after(log.context.limits.drain_timeout_s):
            if lanes:
                await hubs.wait_while_starting()
            while sum(map(self._is_sending, lanes)) or self._is_recalling():  # noqa: ASYNC110  (once in a life)
                await trio.sleep(_POLL_S)
            if any(each.backlog for each in log.lanes.values() if each.lane in HELD_JOB_LANES):
                await self.readers.held_jobs.hand_over()
        self._programs.seats.store_all()
        await trio.lowlevel.checkpoint()

    def _is_recalling(self) -> bool:
        return any(map(self._log.recalls.expects_answer, self._log.lanes.values()))

    def _is_sending(self, lane: PeerSender) -> bool:
        if self.uploads is not None and (is_sending := self.uploads.is_sending(lane)) is not None:
            return is_sending
        has_work = lane.backlog > lane.receiver.waiting_for_programs and not lane.receiver.is_unreachable
        return has_work and self._membership.topology.may_answer(lane.peer)

    def counters(self) -> dict[str, int]:
        """Return no counters, because `ReliableDelivery` reports those of topics too."""
        return {}

    def stats(self) -> dict[str, int]:
        """Return how many messages wait until this node has learnt their readers."""
        return {"unasked": self._log.lane(self._rights.own, UNASKED_LANE).backlog}

    def successors(self) -> Mapping[str, PeerId]:
        """See `DeliveryOfTopics`."""
        return self._known.successors()

    def rooms(self) -> list[FillingRoom]:
        """See `DeliveryOfTopics`."""
        return self.readers.eviction.rooms()

    # Programs

    async def publish(
        self,
        topic: str,
        body: bytes,
        by: Acknowledgement,
        wait: bool,
        *,
        origin: object | None = None,
        headers: Mapping[str, object] | None = None,
    ) -> TopicPublish:
        """See :meth:`dep2p.node.pubsub.topic.Topic.publish`."""
        ttl_s, called_s = _checked_options(by), trio.current_time()
        body = as_bytes(body, "the message")
        check_topic_length(topic, self._pubsub.params.topic_bytes_max)
        self._calls.append(turn := Sleeper())
        try:
            publish, audience = await self._prepare(topic, by, ttl_s, origin)
            self._check(audience, publish)
            entry = await self._entry(audience, topic, body, self._checked_headers(topic, headers), ttl_s, wait)
            while self._calls[0] is not turn and not IN_VALIDATOR.get():
                await turn.wait()
        finally:
            self._calls.remove(turn)
            if self._calls:
                self._calls[0].wake()
        entry.origin, entry.readdress = origin, partial(self._readdressed, publish, audience)
        entry.sequence, entry.called_s = (PROGRAM.get(), topic), called_s
        self._make_room(audience, entry.size_bytes)
        await self._log.appender.append(entry, wait=wait)
        (published,) = entry.published()
        if not entry.rows:
            await trio.lowlevel.checkpoint()
        await entry.stored()
        return published

    def append_ready(
        self, drafts: Sequence[TopicDraft], by: Acknowledgement, origin: object | None
    ) -> list[AppendedPublishes]:
        """See `DeliveryOfTopics`."""
        ttl_s, appended = _checked_options(by), list[AppendedPublishes]()
        if self._calls or by.critical_peers is not None or self._would_wait(by.wait_for):
            return appended
        self._audiences.review()
        admission = self._log.context.admission
        admission.admit()

        def audience_of(draft: TopicDraft) -> Audience | None:
            if admission.lines and admission.lane_ahead((PROGRAM.get(), draft.topic)) is not None:
                return None
            publish = ProgramPublish(draft.topic, ttl_s, by.wait_for, self._is_read_here(draft.topic, origin))
            return self._ready_audience(publish, draft.headers)

        for audience, alike in groupby(drafts, audience_of):
            if audience is None:
                break
            self._make_room(audience, 0)
            entries = append_batch(self.parts, audience, run := list(alike), ttl_s, origin)
            appended += [AppendedPublishes(each, each.published()) for each in entries]
            if sum(each.items for each in entries) < len(run):
                break
        return appended

    def _would_wait(self, wait_for: WaitFor) -> bool:
        return self.discovery.would_wait(waits_again=isinstance(wait_for, int))

    def _ready_audience(self, publish: ProgramPublish, headers: MessageHeaders) -> Audience | None:
        """Return the audience of a message, or None if `publish` would have to wait or would raise an error."""
        topic = publish.topic
        try:
            if (audience := self._audiences.get(publish)) is None:
                self._pubsub.logged.check(topic, 0)
                check_topic_length(topic, self._pubsub.params.topic_bytes_max)
                may_have_viewers = self._finder.viewing(topic) or self._membership.announced(VIEWER_NAME)
                if may_have_viewers or self._must_look_up_captures(publish):
                    return None
                if not self.discovery.knows(topic) and self._would_wait(publish.wait_for):
                    return None
                audience = self._audience(publish)
            self._check(audience, publish)
            if headers is not NO_HEADERS:
                self._checked_headers(topic, headers)
        except Dep2pError, ValueError:
            return None
        return audience

    def _make_room(self, audience: Audience, size_bytes: int) -> None:
        for peer in audience.capturing if len(audience.capturing) > 1 else ():
            self.readers.spare.make_room(peer, size_bytes)

    def _checked_headers(self, topic: str, headers: Mapping[str, object] | None) -> MessageHeaders:
        checked = NO_HEADERS if headers is None else self._pubsub.checked_headers(headers)
        most = self._log.context.limits.headers_bytes_max
        if checked is not NO_HEADERS and checked.size_bytes + len(topic.encode()) + _OWN_HEADERS_BYTES > most:
            raise ValueError(f"the headers have {checked.size_bytes} bytes: with the topic's name, the limit is {most}")
        return checked

    async def _prepare(
        self, topic: str, by: Acknowledgement, ttl_s: float, origin: object | None
    ) -> tuple[ProgramPublish, Audience]:
        """Resolve a publish's options, and find its audience. After a start, or for a new topic, wait briefly to learn
        the readers."""
        named, hubs = None, self._pubsub.hubs
        if has_wildcard(topic):
            self._pubsub.logged.check(topic, 0)  # it raises, before the name can enter this leaf's scope
        if by.critical_peers is not None:
            named = tuple(dict.fromkeys([await self._find_peer(each) for each in by.critical_peers]))
            if self._subscribers.must_connect:  # for the subscribers that only gossip reaches
                await self._subscribers.connect(topic)
        if not self.discovery.knows(topic):
            if hubs.is_starting:
                await hubs.wait_while_starting()
            wants_copies = isinstance(by.wait_for, int)
            timeout_s = self._membership.topology.timeout_s(_ASK_S * (5 if wants_copies else 1), 6)
            await self.discovery.learn(topic, timeout_s, waits_again=wants_copies)
        publish = ProgramPublish(topic, ttl_s, by.wait_for, self._is_read_here(topic, origin), named)
        self._audiences.review()
        if (audience := self._audiences.get(publish)) is not None:
            return publish, audience
        if self._must_look_up_captures(publish):
            with trio.move_on_after(_CLIENT_ASK_S):  # their records say which of them repair each other
                await self._captures.look_up()
        publish = structs.replace(publish, viewers=await self._subscribers.viewers(topic, self._finder.viewing(topic)))
        return publish, self._audience(publish)

    def _must_look_up_captures(self, publish: ProgramPublish) -> bool:
        return self._pubsub.hubs.is_leaf and publish.wait_for != "all" and len(self._known.directory.capturing) > 1

    def _is_read_here(self, topic: str, origin: object | None) -> bool:
        """Whether this node has a subscription to the topic outside any group, or expects one back after a restart."""
        readers, for_shares = self._pubsub.joined.local_readers(topic, origin), self._known.own_shares.subscriptions
        is_expected = self._is_program_returning(topic) or self.receiver.broker.is_expected(topic)
        return is_expected or any(each.group is None and each not in for_shares for each in readers)

    def _is_program_returning(self, topic: str) -> bool:
        if not (self._programs.filters.is_returning(topic) or self._programs.seats.is_returning(topic)):
            return False
        rows = self._known.directory.get(self._known.own).rows
        return any(each.kind is ReaderKind.PROGRAM and matches(each.filter, topic) for each in rows)

    def _state_of_readers(self) -> object:
        """Return a value that changes with each event that may change an audience."""
        pubsub, discovery = self._pubsub, self.discovery
        of_realm = self._finder.version, self.seen.version, self._rights.version, self._membership.offers.version
        of_own = pubsub.joined.readers_version, self._known.own_shares, self._captures.own_captures()
        contact = None if discovery.is_complete else discovery.is_answer_expected()
        return of_realm, of_own, contact, pubsub.hubs.version, pubsub.hubs.is_leaf

    def _audience(self, publish: ProgramPublish) -> Audience:
        """Return the cached audience of a publish, or find it again if the cache is stale."""
        self._audiences.review()
        return self._audiences.get(publish) or self._audiences.put(publish, self._finder.of_program(publish))

    def _readdressed(self, publish: ProgramPublish, checked: Audience) -> Audience:
        """Find the audience again for a message that has waited for room.

        If too few readers remain, keep ``checked``: the message then fails for those that left, instead of succeeding
        without a reader.
        """
        audience = self._audience(publish)
        try:
            self._check(audience, publish)
        except Dep2pError:
            return checked
        return audience

    def _check(self, audience: Audience, publish: ProgramPublish) -> None:
        topic, wait_for, counted = publish.topic, publish.wait_for, audience.counted
        if not self._log.context.journal.may_accept:
            raise self._log.context.journal.lack_of_disk()
        if isinstance(wait_for, int) and wait_for > len(counted):
            raise NotCapturedError(
                f"{wait_for} copies of {topic!r} are wanted, but only {len(counted)} members capture it or are named: "
                "run `dep2p queue create --capture` on more members, or ask for fewer"
            )
        may_find_readers = audience.is_provisional and self._pubsub.hubs.is_leaf and self.unaddressed.is_awaited
        if not (counted or audience.crowd or len(audience.groups) > len(audience.resting) or may_find_readers):
            raise NoPeersSubscribedError(
                f"no peer to acknowledge {topic!r}: none is subscribed now. Wait for one, name critical_peers, "
                "or capture the topic with `dep2p queue create --capture`"
            )
        for peer in audience.named:
            if self._rights.lacks(peer, RightKind.SUBSCRIBE, topic):
                raise AccessDeniedError(denial_text(f"the critical peer {peer}", RightKind.SUBSCRIBE, topic))

    def _is_expected(self, topic: str) -> bool:
        return self._programs.filters.is_returning(topic) or self.receiver.broker.is_expected(topic)

    async def _entry(
        self, audience: Audience, topic: str, body: bytes, headers: MessageHeaders, ttl_s: float, wait: bool
    ) -> TopicEntry:
        """Validate, seal and rate-limit a message like a plain publish, and return its log entry."""
        pubsub = self._pubsub
        if topic in pubsub.validators.by_topic:
            await pubsub.validators.judge_own(topic, body, self._rights.own, headers)
        data = pubsub.outgoing(topic, body)
        pubsub.logged.check(topic, len(data) + headers.size_bytes)
        entry = TopicEntry(self.parts, audience, [TopicDraft(topic, body, headers, data)], ttl_s)
        # A leaf that names its readers has not asked about the others.
        has_unknown = bool(audience.named) and pubsub.hubs.watch(topic)
        entry.is_gossiped = has_unknown or audience.needs_gossip
        # Only subscribers that the publisher has left out depend on gossip alone.
        if (needs_room := entry.is_gossiped and bool(audience.named)) or not pubsub.logged.try_pace():
            await pubsub.logged.pace(topic, entry.size_bytes - OVERHEAD_BYTES, wait=wait, is_gossiped=needs_room)
        return entry

    # MQTT clients

    async def prepare_for_client(self, topic: str) -> None:
        """On a leaf, wait a moment for the readers of a new topic, so that no later message overtakes its first."""
        if self._pubsub.hubs.is_leaf:
            await self.discovery.learn(topic, _CLIENT_ASK_S)

    def audience_of_client(
        self,
        topic: str,
        ttl_s: float,
        sites: Sequence[PeerId],
        declining: Sequence[PeerId],
        shares: BrokerShares | None = None,
    ) -> Audience:
        """Return the readers of a client's message. `ClientPublish` describes the arguments."""
        is_read_here = bool(self._pubsub.logged.programs(topic, with_groups=False)) or self._is_program_returning(topic)
        is_read_here |= self._programs.seats.expects(topic)  # the message has reached the node of its seat
        served = None if shares is None else shares.served
        publish = ClientPublish(topic, ttl_s, is_read_here, tuple(sites), tuple(declining), served)
        self._audiences.review()
        if (audience := self._audiences.get(publish)) is not None:
            return audience
        found = self._finder.of_client(publish, shares)
        return found.audience if found.standings is None else self._audiences.put(publish, found)

    async def entry_of_client(
        self, audience: Audience, topic: str, body: bytes, headers: MessageHeaders, ttl_s: float
    ) -> TopicEntry:
        """Return a client's message, ready for `LogAppender.append`. Raises as a publish does."""
        return await self._entry(audience, topic, body, headers, ttl_s, True)
