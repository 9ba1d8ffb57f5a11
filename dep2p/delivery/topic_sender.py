"""Reliable publishes, of programs and of MQTT clients: finds their readers, and appends them to the log."""

from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextvars import ContextVar
from functools import cached_property, partial
from typing import TYPE_CHECKING, Final

import trio

from dep2p.api.receipts import needed_of
from dep2p.base.arguments import as_bytes
from dep2p.base.concurrency.wait_queue import Sleeper
from dep2p.delivery.audience import Audience, ReaderLanes
from dep2p.delivery.programs import ProgramFeed, ProgramFilters
from dep2p.delivery.readers import KnownReaders
from dep2p.delivery.receipts import Receipt, TopicPublish
from dep2p.delivery.sender import PeerSender
from dep2p.delivery.service import ReliableDelivery, checked_ttl_s
from dep2p.delivery.topic_entry import PublisherParts, TopicEntry
from dep2p.delivery.topic_receiver import TopicReceiver
from dep2p.errors import AccessDeniedError, NoPeersSubscribedError, NotCapturedError
from dep2p.gossipsub.headers import NO_HEADERS, MessageHeaders
from dep2p.gossipsub.topic_names import check_topic_length
from dep2p.gossipsub.topic_types import Acknowledgement
from dep2p.host.interface import ByteStream
from dep2p.protocols.delivery.lanes import CLIENT_LANE, UNASKED_LANE
from dep2p.protocols.rights.right_set import RightKind, denial_text
from dep2p.pubsub.capture.service import Captures
from dep2p.pubsub.service import PubSub
from dep2p.pubsub.topic_readers import TopicReaders
from dep2p.realm.interface import MemberEvent
from dep2p.realm.membership import Membership
from dep2p.storage.delivery_store import OVERHEAD_BYTES
from dep2p.types import PeerId

if TYPE_CHECKING:
    from dep2p.delivery.forwarding.hub import ParcelKeeper
    from dep2p.delivery.spare_copies import SpareCopies
    from dep2p.delivery.unasked import UnaskedPublishes

_OWN_HEADERS_BYTES: Final = 32
"""Bytes that the single form adds to an app's headers, without the topic's name."""
_DRAIN_POLL_S: Final = 0.05
_ASK_S: Final = 4.0
_CLIENT_ASK_S: Final = 1.0
"""How long a leaf waits for its hub's answer before it keeps the question for later."""
_RECENT_S: Final = 0.25
_IN_VALIDATOR: Final = ContextVar("in_validator", default=False)
"""A validator's own publish must not wait behind the one that it judges."""


class DeliveryTopics:
    """Reliable publishes in one realm. Sets itself as `PubSub.reliable`, and as the topics of ``delivery``."""

    def __init__(
        self,
        delivery: ReliableDelivery,
        pubsub: PubSub,
        membership: Membership,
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
        self._programs = ProgramFeed(log, pubsub, lambda name: delivery.inbound.app_came(("topic", name)))
        self.program_filters: ProgramFilters = self._programs.filters
        self.known: KnownReaders = KnownReaders(log.context, pubsub, membership)
        self.receiver: TopicReceiver = TopicReceiver(log, pubsub, membership, captures, self._programs)
        self._lanes = ReaderLanes(log, self.known, membership)
        self.parts: PublisherParts = PublisherParts(
            self._rights.own, log, pubsub, captures, self._lanes, self._programs
        )
        self._calls: deque[Sleeper] = deque()
        """The publishes that are looking for their readers. They append in the order of their starts."""
        self._recent: dict[tuple[object, ...], Audience] = {}
        self._recent_state: tuple[object, ...] = ()
        pubsub.reliable = delivery.topics = self
        delivery.inbound.topics = self.receiver
        self._host = delivery.host
        self._tasks: list[Callable[[], Awaitable[None]]] = []
        log.parcels = lambda: self._parcels
        if pubsub.hubs.is_leaf and log.context.journal.is_durable:
            from dep2p.delivery.forwarding.leaf import LeafUploads

            log.uploads = uploads = LeafUploads(log, self.known, membership)
            self._tasks.append(uploads.run)

    @cached_property
    def _parcels(self) -> "ParcelKeeper":
        from dep2p.delivery.forwarding.hub import ParcelKeeper

        return ParcelKeeper(self._log, self._membership)

    @cached_property
    def _spare(self) -> "SpareCopies":
        from dep2p.delivery.spare_copies import SpareCopies

        return SpareCopies(self._log, self._captures.can_fetch, self._membership.topology.is_reachable)

    @cached_property
    def _unasked(self) -> "UnaskedPublishes":
        from dep2p.delivery.unasked import UnaskedPublishes

        return UnaskedPublishes(self._log, self._pubsub, self._lanes, self._other_readers)

    async def _accept_uploads(self, stream: ByteStream) -> None:
        if not self._log.context.start(partial(self._parcels.serve, stream)):
            stream.reset()

    # Life

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled. The log and the captures must be running."""
        self._programs.filters.restore()
        self._pubsub.interest.expect_own(self._is_expected)
        end = self._membership.subscribe(self._on_member)
        try:
            async with trio.open_nursery() as nursery:
                await nursery.start(self.known.run)
                self.receiver.started.set()
                if not self._pubsub.hubs.is_leaf:
                    self._host.set_stream_handler(self._log.context.upload_protocol, self._accept_uploads)
                if self._pubsub.hubs.is_leaf or self.stats()["unasked"]:
                    nursery.start_soon(self._unasked.run)
                for task in self._tasks:
                    nursery.start_soon(task)
                task_status.started()
        finally:
            self._host.remove_stream_handler(self._log.context.upload_protocol)
            end()

    async def drain(self) -> None:
        """Store who subscribes. A leaf also sends to the readers that are up: it may never run for longer than now."""
        self.known.save()
        if self._log.context.journal.is_durable:
            self._pubsub.interest.keep_own()
        hubs, log = self._pubsub.hubs, self._log
        lanes = [each for each in log.lanes.values() if hubs.is_leaf and each.backlog and each.peer != self._rights.own]
        with trio.move_on_after(log.context.limits.drain_timeout_s):
            if lanes:
                await hubs.wait_while_starting()
            while any(map(self._is_sending, lanes)):  # noqa: ASYNC110  (many lanes; once in a life)
                await trio.sleep(_DRAIN_POLL_S)
        await trio.lowlevel.checkpoint()

    def _is_sending(self, lane: PeerSender) -> bool:
        if (uploads := self._log.uploads) is not None and (uploads.is_uploading(lane) or uploads.is_held(lane)):
            return uploads.is_uploading(lane)
        has_work = lane.backlog > lane.waiting_for_programs and not lane.is_unreachable
        return has_work and self._membership.topology.may_answer(lane.peer)

    def counters(self) -> dict[str, int]:
        """Return no counts: they are among those of delivery."""
        return {}

    def stats(self) -> dict[str, int]:
        """Return the number of messages about whose readers this leaf has yet to ask."""
        return {"unasked": self._log.lane(self._rights.own, UNASKED_LANE).backlog}

    def _on_member(self, event: MemberEvent) -> None:
        is_gone = event.kind in ("left", "expired") and not self._membership.topology.is_leaf
        for lane in self._log.lanes_of(event.peer) if is_gone else ():
            if lane.lane == CLIENT_LANE and not self._membership.topology.is_expected_back(event.peer):
                lane.drop_all("the receiver has left the realm")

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
        """See :meth:`dep2p.pubsub.topic.Topic.publish`."""
        wait_for = by.wait_for
        if wait_for not in ("all", "any") and (type(wait_for) is not int or wait_for < 1):
            raise ValueError(f'wait_for is {wait_for!r}: it must be "all" or "any", or a number of copies from 1 on')
        ttl_s = 0.0 if by.ttl_s is None else checked_ttl_s(by.ttl_s)
        body = as_bytes(body, "the message")
        check_topic_length(topic, self._pubsub.params.topic_bytes_max)
        self._calls.append(turn := Sleeper())
        try:
            audience = await self._recent_audience(topic, by, ttl_s, origin)
            entry = await self._entry(audience, topic, body, self._checked_headers(topic, headers), ttl_s, wait)
            while self._calls[0] is not turn and not _IN_VALIDATOR.get():
                await turn.wait()
        finally:
            self._calls.remove(turn)
            if self._calls:
                self._calls[0].wake()
        entry.origin = origin
        self._make_room(audience, entry)
        await self._log.append(entry, wait=wait)
        receipts = self._receipts(audience, entry)
        if not entry.rows:
            await trio.lowlevel.checkpoint()
        await entry.stored()
        return entry.published(receipts)

    def _make_room(self, audience: Audience, entry: TopicEntry) -> None:
        for peer in audience.capturing if len(audience.capturing) > 1 else ():
            self._spare.make_room(peer, entry.size_bytes)

    def _checked_headers(self, topic: str, headers: Mapping[str, object] | None) -> MessageHeaders:
        checked = NO_HEADERS if headers is None else self._pubsub.checked_headers(headers)
        most = self._log.context.limits.headers_bytes_max
        if checked is not NO_HEADERS and checked.size_bytes + len(topic.encode()) + _OWN_HEADERS_BYTES > most:
            raise ValueError(f"the headers have {checked.size_bytes} bytes: with the topic's name, the limit is {most}")
        return checked

    async def _recent_audience(self, topic: str, by: Acknowledgement, ttl_s: float, origin: object | None) -> Audience:
        """Reuse an audience of this moment, unless a change since then could have added a reader."""
        if by.critical_peers is not None or self._subscribers.must_connect:
            return await self._audience(topic, by, ttl_s, origin)
        versions = self.known.version, self._rights.version, self._membership.offers.version
        if (state := (versions, self._captures.own_queues(), trio.current_time() // _RECENT_S)) != self._recent_state:
            self._recent, self._recent_state = {}, state
        recent, key = self._recent, (topic, by.wait_for, ttl_s, self._pubsub.joined.has_local_readers(topic, origin))
        if (found := recent.get(key)) is None:
            found = await self._audience(topic, by, ttl_s, origin)
            if set(found.present).issubset(found.readers):  # a viewer is asked each time
                recent[key] = found
        return found

    async def _audience(self, topic: str, by: Acknowledgement, ttl_s: float, origin: object | None) -> Audience:
        wait_for, named, is_asked = by.wait_for, list[PeerId](), True
        if by.critical_peers is not None:
            peers = named = list(dict.fromkeys([await self._find_peer(each) for each in by.critical_peers]))
            if self._subscribers.must_connect:  # for the subscribers that only gossip reaches
                await self._subscribers.connect(topic)
            await self._captures.look_up()
        else:
            if self._pubsub.hubs.is_starting:
                await self._pubsub.hubs.wait_while_starting()
            asked = await self._ask(topic, ttl_s, is_patient=isinstance(wait_for, int))
            is_asked, peers = asked is not None, self._subscribers.known(topic, ttl_s) if asked is None else asked
            peers += [self._rights.own] * (
                self._is_expected(topic) or self._pubsub.joined.has_local_readers(topic, origin)
            )
        capturing, patterns = self._captures.of_topic(topic)
        readers = list(dict.fromkeys([*peers, *capturing]))
        counted = named if by.critical_peers is not None else capturing if isinstance(wait_for, int) else readers
        if isinstance(wait_for, int) and wait_for > len(counted):
            raise NotCapturedError(
                f"{wait_for} copies of {topic!r} are wanted, but only {len(counted)} members capture it or are named: "
                "run `dep2p queue create --capture` on more members, or ask for fewer"
            )
        if is_asked and not counted:
            raise NoPeersSubscribedError(
                f"no peer to acknowledge {topic!r}: none is subscribed now. Wait for one, or name critical_peers"
            )
        for peer in named:
            if self._rights.lacks(peer, RightKind.SUBSCRIBE, topic):
                raise AccessDeniedError(denial_text(f"the critical peer {peer}", RightKind.SUBSCRIBE, topic))
        found = Audience(
            readers=readers,
            capturing=capturing,
            patterns=patterns,
            present=self._pubsub.peers(topic),
            named=named,
            counted=counted,
            wait_for=wait_for,
            served=None if is_asked else tuple(readers),
        )
        return found if is_asked else self._unasked.without_newcomers(found, topic)

    def _is_expected(self, topic: str) -> bool:
        return self._programs.filters.is_returning(topic) or self.receiver.is_broker_expected(topic)

    async def _ask(self, topic: str, ttl_s: float, *, is_patient: bool) -> list[PeerId] | None:
        """Return a topic's subscribers, with its captures known. Returns None if this leaf's hub is silent."""
        if not self._pubsub.hubs.is_leaf:
            return await self._subscribers.expected(topic, ttl_s)
        timeout_s = self._membership.topology.timeout_s(_ASK_S * (5 if is_patient else 1), 6)
        # A call that gave up at once and then waited for its turn could be overtaken by one that has the answer.
        if await self._unasked.ask(topic, timeout_s, waits_again=is_patient or len(self._calls) > 1):
            with trio.move_on_after(timeout_s):
                await self._captures.look_up()
                return await self._subscribers.expected(topic, ttl_s)
        return None

    async def _other_readers(self, topic: str, ttl_s: float) -> list[PeerId]:
        await self._captures.look_up()
        found = [*await self._subscribers.expected(topic, ttl_s), *self._captures.of_topic(topic)[0]]
        return [peer for peer in dict.fromkeys(found) if peer != self._rights.own]

    async def _entry(
        self, audience: Audience, topic: str, body: bytes, headers: MessageHeaders, ttl_s: float, wait: bool
    ) -> TopicEntry:
        """Check, seal and pace a message as any publish."""
        pubsub = self._pubsub
        if topic in pubsub.validators.by_topic:
            outside = _IN_VALIDATOR.set(True)
            try:
                await pubsub.validators.judge_own(topic, body, self._rights.own, headers)
            finally:
                _IN_VALIDATOR.reset(outside)
        data = pubsub.outgoing(topic, body)
        pubsub.logged.check(topic, len(data) + headers.size_bytes)
        entry = TopicEntry(self.parts, audience, topic, data, headers, ttl_s)
        # A leaf that names its readers has not asked about the others.
        has_unknown = bool(audience.named) and pubsub.hubs.watch(topic)
        entry.body, entry.is_gossiped = body, has_unknown or self._lanes.needs_gossip(audience)
        # Only subscribers that the publisher has left out depend on gossip alone.
        if (needs_room := entry.is_gossiped and bool(audience.named)) or not pubsub.logged.try_pace():
            await pubsub.logged.pace(topic, entry.size_bytes - OVERHEAD_BYTES, wait=wait, is_gossiped=needs_room)
        return entry

    def _receipts(self, audience: Audience, entry: TopicEntry) -> list[Receipt]:
        by_peer = dict(zip(audience.readers, entry.receipts, strict=False))
        if len(audience.capturing) > 1 and (audience.wait_for != "all" or audience.named):
            copies = [by_peer[peer] for peer in audience.capturing]
            for each in copies:
                each.watch(partial(self._spare.review, copies, needed_of(audience.wait_for, 1), audience.named))
        receipts = [by_peer[peer] for peer in audience.counted]
        if audience.served is not None and (audience.wait_for == "all" or not receipts):
            receipts.append(self._unasked.receipt_for(entry.receipts[-1], needs_all=audience.wait_for == "all"))
        return receipts

    # MQTT clients

    async def audience_of_client(
        self, topic: str, ttl_s: float, sites: Sequence[PeerId], is_left_out: Callable[[PeerId], bool]
    ) -> Audience:
        """Return the readers of a client's message: the ``sites``, all captures, and subscribers not left out."""
        if is_asked := not self._pubsub.hubs.is_leaf or await self._unasked.ask(topic, _CLIENT_ASK_S):
            await self._look_up_briefly()
        capturing, patterns = self._captures.of_topic(topic)
        known = dict.fromkeys([*sites, *self._subscribers.known(topic, ttl_s), *capturing])
        readers = [peer for peer in known if peer in capturing or not is_left_out(peer)]
        if self._rights.own not in known and (
            self._pubsub.logged.programs(topic) or self._programs.filters.is_returning(topic)
        ):
            readers.append(self._rights.own)
        present, served = self._pubsub.peers(topic), None if is_asked else tuple(known)
        found = Audience(
            readers=readers, capturing=capturing, patterns=patterns, present=present, is_from_client=True, served=served
        )
        return found if is_asked else self._unasked.without_newcomers(found, topic)

    async def _look_up_briefly(self) -> None:
        if self._membership.topology.is_leaf:
            with trio.move_on_after(_CLIENT_ASK_S):  # a capture is among the subscribers anyway
                await self._captures.look_up()

    async def entry_of_client(
        self, audience: Audience, topic: str, body: bytes, headers: MessageHeaders, ttl_s: float
    ) -> TopicEntry:
        """Return a client's message, ready for `MessageLog.append`. Raises as a publish does."""
        return await self._entry(audience, topic, body, headers, ttl_s, True)
