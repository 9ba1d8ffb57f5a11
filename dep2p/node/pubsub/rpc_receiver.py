"""RPCs on their way from a neighbour's stream to the router.

A batch that passes every check takes one pass for each run of messages with the same routes. A lone message of a realm
is a batch of one, and a series of RPCs on libp2p's wire is a batch too. Any other goes on as single messages, so the
rules for refusals, forged copies and validators are in one place (docs/design/pubsub.md).
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from itertools import accumulate, islice
from typing import Final, Protocol

import trio
from msgspec import structs

from dep2p.base.concurrency.two_cores import all_pass
from dep2p.errors import ErrorCode, ProtocolError
from dep2p.gossipsub.codecs.realm import LONE_STARTS
from dep2p.gossipsub.codecs.realm_batch import BATCH_START, claimed_messages
from dep2p.gossipsub.effects import Effect
from dep2p.gossipsub.interest import RealmInterest
from dep2p.gossipsub.messages.message_cache import IsAuthentic
from dep2p.gossipsub.params import GossipParams
from dep2p.gossipsub.router import Router
from dep2p.gossipsub.rpc import Rpc, RpcMessage
from dep2p.node.pubsub.access import TopicAccess
from dep2p.node.pubsub.flushes import Flushes
from dep2p.node.pubsub.local_delivery import LocalReaders
from dep2p.node.pubsub.peer_links import PubSubLinks
from dep2p.node.pubsub.topic import SharedTopic
from dep2p.node.pubsub.validation import Validation
from dep2p.node.pubsub.wire_formats import OversizedRpcs
from dep2p.types import PeerId, RealmId
lazy from dep2p.gossipsub.codecs.libp2p import Libp2pCodec

_MEMBER_MESSAGE_WORK: Final = 1
"""The cost of a member's message, for its turns: a quarter of the real one. Messages have turns of their own when they
are validated, and a node that reads them late gets more copies: with the real cost, a burst among ten nodes brought
twice as many."""
_PUBLIC_MESSAGE_WORK: Final = 6
_LONE_WORK: Final = 16
_SIGNATURE_WORK: Final = 32
_SERIES_ITEMS_MAX: Final = 64
_SERIES_BYTES_MAX: Final = 262_144
_HASHED_BYTES_PER_WORK: Final = 4_096
_MALFORMED_WORK: Final = 256
_BUSY_MAX_S: Final = 1.5
"""How long a busy node may ignore IHAVE, out of the three heartbeats that announce a message."""


class ReceiverOwner(Protocol):
    """The pub/sub that receives."""

    realm_id: RealmId | None
    local: LocalReaders
    params: GossipParams
    flushes: Flushes

    def perform(self, effects: list[Effect], now: float) -> None: ...

    def malformed(self, peer: PeerId, detail: str) -> None: ...

    def hubs_changed(self, *, is_only_question: bool = False) -> None: ...

    @property
    def interest(self) -> RealmInterest: ...


class RpcReceiver:
    """Decodes RPCs and gives them to the router."""

    def __init__(
        self,
        owner: ReceiverOwner,
        router: Router,
        links: PubSubLinks,
        validation: Validation,
        access: TopicAccess | None,
        matching: Callable[[str], Sequence[SharedTopic]],
    ) -> None:
        """``matching``: returns the joined topic and patterns that get the messages of a topic."""
        self._matching = matching
        self._owner = owner
        self._router = router
        self._links = links
        self._validation = validation
        self._access = access
        self._counters = links.counters
        self._decode = links.wire.codec.decode
        self._batch_codec = links.wire.batch_codec
        self._series_codec = links.wire.series_codec
        self._message_work = _PUBLIC_MESSAGE_WORK if owner.realm_id is None else _MEMBER_MESSAGE_WORK
        self._busy_since_s = self._busy_until_s = float("-inf")

    def note_busy(self, params: GossipParams) -> None:
        """Note that the node begins to hold its neighbours back."""
        now = trio.current_time()
        if now >= self._busy_until_s + params.mcache_windows * params.heartbeat_interval_s:
            # Not sooner: else a message that three heartbeats announce could meet a pause each time.
            self._busy_since_s = now
        self._busy_until_s = now + params.heartbeat_interval_s

    def receive(self, peer: PeerId, payload: bytes, is_old: bool) -> int:
        """Take one RPC; ``is_old``: on a stream that another one has replaced. Returns its cost; see `Rpc.work`."""
        now = trio.current_time()
        batch_codec = self._batch_codec if payload.startswith(BATCH_START) else None
        if (
            batch_codec is not None
            and (claimed := claimed_messages(payload))
            and self._router.inbound.take_duplicates(*claimed)
        ):
            self._note_received(peer, Rpc(idontwant=claimed[2]))
            self._owner.perform(self._router.inbound.note_copy(peer, claimed[0], claimed[1].to_bytes(8)), now)
            return len(claimed[2]) // 4 + len(payload) // _HASHED_BYTES_PER_WORK
        try:
            rpc = self._decode(payload) if batch_codec is None else Rpc(batch_codec.batches.decode(payload))
        except ProtocolError as error:
            self._refuse(peer, payload, error, now)
            return _MALFORMED_WORK
        self._note_received(peer, rpc)
        # A traced message waits for the validation, whose time the trace records.
        if self._batch_codec is not None and payload.startswith(LONE_STARTS) and not self._router.is_tracing:
            if self._accept_whole(self._batch_codec.is_authentic_batch, peer, rpc, now):
                return _LONE_WORK + len(payload) // _HASHED_BYTES_PER_WORK
        work = rpc.work(self._message_work)
        if batch_codec is not None and not self._router.has_seen_all(rpc.messages):
            work += _SIGNATURE_WORK + len(payload) // _HASHED_BYTES_PER_WORK
            if self._accept_whole(batch_codec.is_authentic_batch, peer, rpc, now):
                self._counters["batches_taken_whole"] += 1
                return work
            self._counters["batches_separated"] += 1
            batch_codec.batches.separate(rpc.messages)
        if rpc.ihave and now < self._busy_until_s and now - self._busy_since_s < _BUSY_MAX_S:
            # Most of the announced messages wait here already; the next heartbeats announce the others again.
            self._counters["ihave_passed_over_busy"] += len(rpc.ihave)
            rpc = structs.replace(rpc, ihave=())
        if not rpc.messages and rpc.has_hub_parts:
            if not is_old:
                self._owner.perform(self._router.receive(peer, rpc, now), now)
                if self._owner.flushes.receive(peer, rpc):
                    return work
                if rpc.role is not None or (rpc.paused is not None and peer in self._router.hubs()):
                    self._links.pause(peer, rpc.paused or ())
                self._owner.hubs_changed(is_only_question=rpc.role is None and rpc.paused is None and not rpc.reports)
            return work
        if is_old and (rpc.subscriptions or rpc.graft or rpc.prune):
            # The new stream has said what holds now; messages are as good as ever.
            self._counters["rpcs_of_replaced_streams"] += 1
            rpc = structs.replace(rpc, subscriptions=(), graft=(), prune=())
        if rpc.subscriptions:
            self._owner.interest.on_change()
        effects = self._router.receive(peer, rpc, now)
        if effects:
            self._owner.perform(effects, now)
        return work

    def _refuse(self, peer: PeerId, payload: bytes, error: ProtocolError, now: float) -> None:
        """Act on an RPC that did not decode. A message that is too large fails alone, within the peer's budget."""
        codec = self._batch_codec
        if codec is not None and error.code == ErrorCode.MESSAGE_TOO_LARGE:
            large, size_bytes = codec.named_by(payload), len(payload)
            if payload.startswith(BATCH_START):
                others, large = codec.batches.split_by_size(payload)
                size_bytes = sum(len(each.data) + each.headers.size_bytes for each in large)
                self._owner.perform(self._router.receive(peer, Rpc(others), now), now)
            if self._may_skip(peer, size_bytes):
                self._owner.perform(self._router.inbound.note_too_large(peer, large), now)
                return
        self._owner.malformed(peer, str(error))

    def oversized(self, peer: PeerId) -> OversizedRpcs:
        """Return the callbacks for the decoder of a peer's stream."""
        return OversizedRpcs(partial(self._may_skip, peer), partial(self._on_skipped, peer))

    def _may_skip(self, peer: PeerId, size_bytes: int) -> bool:
        return self._links.fairness.sizes.may_skip(peer, self._owner.params.message_bytes_max, size_bytes)

    def _on_skipped(self, peer: PeerId, start: bytes) -> None:
        named = () if self._batch_codec is None else self._batch_codec.named_by(start)
        self._owner.perform(self._router.inbound.note_too_large(peer, named), trio.current_time())

    def receive_series(self, peer: PeerId, payloads: deque[bytes], is_old: bool) -> int:
        """Take the first RPCs out of ``payloads``, at least one, and return their cost.

        Their messages count against the validation's bound. Pausing validation therefore limits how many signatures are
        checked in one step. A trace of RPCs shows them as they came, so they go singly then.
        """
        codec, links = self._series_codec, self._links
        if codec is None or self._router.traces_rpcs:
            return self.receive(peer, payloads.popleft(), is_old)
        ends = list(accumulate(map(len, islice(payloads, _SERIES_ITEMS_MAX))))
        messages = codec.decode_series(islice(payloads, bisect_right(ends, _SERIES_BYTES_MAX)))
        if len(messages) > 1 and self._take_series(codec, peer, Rpc(messages)):
            for _ in range(min(len(messages), len(payloads))):  # a stream that has ended meanwhile has none left
                payloads.popleft()
            return self._message_work * len(messages)
        work = 0
        for _ in range(max(1, len(messages))):
            work += self.receive(peer, payloads.popleft(), is_old)
            if links.is_held or not payloads:
                break
        return work

    def _take_series(self, codec: "Libp2pCodec", peer: PeerId, rpc: Rpc) -> bool:
        """Take a series whose messages are all duplicates, or all new and good. Returns False for any other."""
        now = trio.current_time()
        self._note_received(peer, rpc)
        if self._router.has_seen_all(rpc.messages):
            self._owner.perform(self._router.receive(peer, rpc, now), now)
            return True
        is_authentic = partial(all_pass, codec.series_check(rpc.messages[0]))
        is_taken = self._accept_whole(is_authentic, peer, rpc, now)
        self._counters["series_taken_whole" if is_taken else "series_separated"] += 1
        return is_taken

    def _accept_whole(self, is_authentic: IsAuthentic, peer: PeerId, rpc: Rpc, now: float) -> bool:
        """Check, forward and deliver messages. Returns False, with nothing done, unless each of them passes."""
        messages, inbound = rpc.messages, self._router.inbound
        size_bytes, is_plain = 0, True
        for message in messages:
            size_bytes += len(message.data) + message.headers.size_bytes
            is_plain = is_plain and message.headers.is_plain
        runs = [messages] if len(messages) == 1 else self._runs(messages)
        if len(runs) > 1 and self._router.traces_rpcs:  # a trace shows the RPC as it came
            return False
        # In a realm, a connection proves the author and its membership. Only other members, and taps that may store a
        # message, need the MAC and the signature.
        needs_proof = not is_plain or len(runs) > 1 or self._batch_codec is None
        for run in runs:
            if not (inbound.would_validate_all(peer, run) and self._validation.may_pass(run[0])):
                return False
            for state in self._matching(run[0].topic):
                needs_proof = needs_proof or bool(state.activity.taps)
                for subscription in state.subscriptions:
                    if not subscription.has_ample_room(len(messages), size_bytes):
                        return False
        if not needs_proof and inbound.ends_here(peer, messages):
            return self._accept_runs(peer, runs, now, is_authentic, is_plain)
        return is_authentic(messages) and self._accept_runs(peer, runs, now, None, is_plain)

    def _runs(self, messages: tuple[RpcMessage, ...]) -> list[tuple[RpcMessage, ...]]:
        topics, start = [message.topic for message in messages], 0
        runs: list[tuple[RpcMessage, ...]] = []
        while start < len(messages):
            runs.append(messages[start : self._router.run_end(topics, start, len(messages))])
            start += len(runs[-1])
        return runs

    def _accept_runs(
        self,
        peer: PeerId,
        runs: Sequence[tuple[RpcMessage, ...]],
        now: float,
        check_later: IsAuthentic | None,
        is_plain: bool,
    ) -> bool:
        """Forward and deliver authentic messages. Returns False, with nothing done, unless the rights admit all."""
        opened: list[list[bytes]] = []
        for run in runs:
            bodies = [each.data for each in run] if self._access is None else self._access.admitted_bodies(run)
            if bodies is None:
                return False
            opened.append(bodies)
        for index, run in enumerate(runs):
            if effects := self._router.inbound.accept_all(peer, run, now, check_later):
                self._owner.perform(effects, now)
            self._owner.local.deliver_all(run, opened[index], peer, now, is_plain)
            self._validation.note_passed(len(run))
        return True

    def _note_received(self, peer: PeerId, rpc: Rpc) -> None:
        """Drop messages for a peer that sends or announces them itself: most copies of a burst end here."""
        queue = self._links.queue_of(peer)
        if queue is None:
            return
        if rpc.messages:
            queue.end_streak()
        if queue.has_messages and (spared := queue.discard([*[each.id for each in rpc.messages], *rpc.idontwant])):
            self._counters["copies_spared"] += spared
        if rpc.iwant:
            self._counters["messages_dropped_by_peer"] += queue.count_dropped(rpc.iwant)
            queue.expect_answers(filter(self._router.has_seen, rpc.iwant))
