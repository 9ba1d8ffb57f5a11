"""IDONTWANT (v1.2): tell mesh peers of a large message that was accepted, so that they do not send it too.

Never before it is accepted: peers that believe it keep their copies back, so a forged copy would keep the true one out.
"""

from collections import deque
from collections.abc import Callable, Collection, Sequence
from itertools import islice
from typing import Final

from msgspec import Struct

from dep2p.gossipsub.effects import Lane
from dep2p.gossipsub.events import Version
from dep2p.gossipsub.messages.message_cache import IsAuthentic
from dep2p.gossipsub.rpc import Rpc, RpcMessage
from dep2p.gossipsub.state.router_state import PeerState, RouterState, TopicState
from dep2p.types import PeerId

IDS_PER_RPC: Final = 10
"""go-libp2p reads no more ids from one RPC."""
_SEQNO_BYTES: Final = 8
_RECEIPT_BYTES: Final = 46
"""A batch's author and first seqno. No message of a realm has an id of this length."""
_RECEIPTS_PER_RPC: Final = 16
_RECEIPTS_KEPT_MAX: Final = 1_024
_SILENT_TICKS: Final = 3
_DOUBT_TICKS_MAX: Final = 60
_IDLE_TICKS: Final = 60

HeldMessages = tuple[RpcMessage, ...]


class _HeldBatch(Struct):
    messages: HeldMessages
    peers: list[PeerId]
    check: IsAuthentic | None
    size_bytes: int
    tick: int


class _Receipts(Struct):
    """The first seqnos of the batches that one neighbour got from one author."""

    seqnos: dict[bytes, None]
    tick: int = 0


class AuthorBurst:
    """The batches of one author."""

    def __init__(self) -> None:
        self.held: deque[_HeldBatch] = deque()
        self.receipts: dict[PeerId, _Receipts] = {}
        self.audience: list[PeerId] = []
        self.has_newcomers: bool = False
        self.untold: list[bytes] = []
        self.tick: int = 0
        self.doubted_until: int = 0
        self.doubt_ticks: int = 0


class DirectBatches:
    """Spares the copies of batches that all subscribed neighbours get from the author (docs/spec/pubsub.md §5.6).

    Such a batch is held until each of them has sent a receipt. If one skips it or falls silent, it goes to ``forward``
    after all, with the peers that have it.
    """

    def __init__(self, core: RouterState, forward: Callable[[HeldMessages, list[PeerId]], None]) -> None:
        self._core = core
        self._forward = forward
        self.bursts: dict[bytes, AuthorBurst] = {}
        self._held_bytes = 0
        self._held_messages: int = 0

    @property
    def has_work(self) -> bool:
        """Whether it needs heartbeats."""
        return any(each.held or each.untold for each in self.bursts.values())

    def _audience(self, messages: HeldMessages) -> list[PeerId]:
        """Return the other subscribed neighbours, if this is a whole batch that its author may send to all."""
        core, first = self._core, messages[0]
        if len(messages) != (1 if first.batch is None else len(first.batch.ids)) or first.proof or core.is_leaf:
            return []
        author, (route, *others) = core.by_identity.get(first.author), core.routes(first.topic)
        if author is None or others or route.extra or route.counts_deliveries or not core.is_flooded(route):
            return []
        if core.is_hub and any(peer not in route.peers for peer in route.readers()):
            return []
        return [peer for peer in route.peers if peer != author.peer] if author.tells_role else []

    def may_hold(self, messages: HeldMessages) -> bool:
        """Whether all neighbours that want a batch have lately got its author's batches directly."""
        burst = self.bursts.get(messages[0].author)
        if burst is None or self._core.tick < burst.doubted_until:
            return False
        if len(messages) == 1 and not (burst.held and self._core.tick - burst.tick <= _SILENT_TICKS):
            return False
        audience = self._audience(messages)
        known, seqno = burst.receipts, messages[0].seqno
        return bool(audience) and all(peer in known and next(iter(known[peer].seqnos)) <= seqno for peer in audience)

    def hold(self, sender: PeerState, messages: HeldMessages, check: IsAuthentic | None) -> bool:
        """Take an accepted run. Returns False if the caller must forward it."""
        core, first, is_held = self._core, messages[0], self.may_hold(messages)
        if len(messages) > 1 and (audience := self._audience(messages)):
            burst = self.bursts.setdefault(first.author, AuthorBurst())
            burst.has_newcomers |= audience != burst.audience
            burst.audience, burst.tick = audience, core.tick
        self.came(sender, messages)
        if is_held:
            burst = self.bursts[first.author]
            size_bytes = sum([len(each.data) + each.headers.size_bytes for each in messages])
            burst.held.append(_HeldBatch(messages, self._audience(messages), check, size_bytes, core.tick))
            self._held_messages += len(messages)
            self._held_bytes += size_bytes
            self._settle(burst)
        if not is_held:
            self.release(first.author)
        return is_held

    def came(self, sender: PeerState, messages: HeldMessages) -> None:
        """Note a copy of messages that this node has."""
        if not (first := messages[0]).proof:  # else it is only a part of its batch
            self.came_unread(sender, first.author, first.seqno)

    def came_unread(self, sender: PeerState, author: bytes, seqno: bytes) -> None:
        """Do `came` for a batch that was not opened."""
        burst = self.bursts.get(author)
        if burst is not None and sender.identity == author and self._core.tick - burst.tick <= 2 * _SILENT_TICKS:
            burst.untold.append(author + seqno)
            if len(burst.untold) >= _RECEIPTS_PER_RPC or burst.has_newcomers:
                burst.has_newcomers = False
                self._tell(burst)

    def on_receipts(self, peer: PeerId, ids: Sequence[bytes]) -> None:
        """Take the receipts of a neighbour."""
        for each in ids:
            burst = self.bursts.get(each[:-_SEQNO_BYTES])
            if burst is not None and (peer in burst.audience or len(burst.receipts) < self._core.params.d_hi):
                receipts = burst.receipts.setdefault(peer, _Receipts({}))
                receipts.seqnos[each[-_SEQNO_BYTES:]], receipts.tick = None, self._core.tick
                if len(receipts.seqnos) > _RECEIPTS_KEPT_MAX:
                    del receipts.seqnos[next(iter(receipts.seqnos))]
                self._settle(burst)

    def release(self, author: bytes) -> None:
        """Forward the held batches of an author, so that its next message does not overtake them."""
        burst = self.bursts.get(author)
        while burst is not None and burst.held:
            self._end_oldest(burst)

    def tend(self) -> None:
        """Do the work of a heartbeat."""
        core = self._core
        for author, burst in list(self.bursts.items()):
            self._tell(burst)
            self._settle(burst)
            if not burst.held:
                burst.receipts = {peer: each for peer, each in burst.receipts.items() if peer in core.peers}
                if core.tick - burst.tick > _IDLE_TICKS:
                    del self.bursts[author]

    def _tell(self, burst: AuthorBurst) -> None:
        known, untold, burst.untold = self._core.peers, tuple(burst.untold), []
        if untold and (peers := tuple([peer for peer in burst.audience if peer in known and known[peer].writable])):
            self._core.out.send(peers, Rpc(idontwant=untold), Lane.CONTROL)

    def _settle(self, burst: AuthorBurst) -> None:
        core, params = self._core, self._core.params
        while burst.held:
            oldest = burst.held[0]
            seqno = oldest.messages[0].seqno
            lacking = {peer: each for peer in oldest.peers if seqno not in (each := burst.receipts[peer]).seqnos}
            for peer, each in lacking.items():
                if next(reversed(each.seqnos)) > seqno or core.tick - max(each.tick, oldest.tick) >= _SILENT_TICKS:
                    self.release(oldest.messages[0].author)
                    del burst.receipts[peer]
                    burst.doubt_ticks = min(2 * burst.doubt_ticks + 1, _DOUBT_TICKS_MAX)
                    burst.doubted_until = core.tick + burst.doubt_ticks
                    return
            fits = self._held_messages <= params.mcache_items_max and self._held_bytes <= params.mcache_bytes_max
            if lacking and fits:
                return
            self._end_oldest(burst)

    def _end_oldest(self, burst: AuthorBurst) -> None:
        batch = burst.held.popleft()
        self._held_messages -= len(batch.messages)
        self._held_bytes -= batch.size_bytes
        having = [peer for peer in batch.peers if batch.messages[0].seqno in burst.receipts[peer].seqnos]
        if len(having) == len(batch.peers):
            self._core.count("batches spared")
        elif batch.check is None or batch.check(batch.messages):
            self._core.count("batches forwarded after all")
            self._forward(batch.messages, having)


def are_receipts(ids: Sequence[bytes]) -> bool:
    """Whether an IDONTWANT of a realm has receipts for `DirectBatches`."""
    return len(ids[0]) == _RECEIPT_BYTES


class IDontWant:
    """Sends, takes and forgets IDONTWANT."""

    __slots__ = ("_core", "pending")

    def __init__(self, core: RouterState) -> None:
        self._core = core
        self.pending: dict[tuple[PeerId, ...], list[bytes]] = {}
        """Ids that `flush` announces, by the peers that hear of them."""

    def note(
        self, topic: TopicState, ids: Sequence[bytes], sender: PeerId | None = None, others: Collection[PeerId] = ()
    ) -> None:
        """Note that large messages were accepted and are kept: `flush` tells the mesh, but for their senders."""
        peers = tuple(
            [
                peer
                for peer, state in topic.mesh.items()
                if state.version >= Version.V1_2 and peer != sender and peer not in others
            ]
        )
        if peers:
            self.pending.setdefault(peers, []).extend(ids)

    def flush(self, ids_per_rpc: int = IDS_PER_RPC) -> None:
        """Tell of everything noted."""
        pending, self.pending = self.pending, {}
        for peers, ids in pending.items():
            for start in range(0, len(ids), ids_per_rpc):
                self._core.out.send(peers, Rpc(idontwant=tuple(ids[start : start + ids_per_rpc])), Lane.CONTROL)

    def on_idontwant(self, state: PeerState, ids: tuple[bytes, ...]) -> None:
        """Remember what a peer does not want, within its cap for a heartbeat."""
        core = self._core
        params = core.params
        room = params.idontwant_ids_max - state.idontwant_ids
        if len(ids) > room:
            core.count("drop: idontwant flood", len(ids) - room)
        until = core.tick + params.idontwant_ticks
        unwanted = state.unwanted
        core.busy[state.peer] = state
        core.has_unwanted = True
        id_bytes_max = params.message_id_bytes_max
        for message_id in islice(ids, room):
            state.idontwant_ids += 1
            if len(message_id) <= id_bytes_max and message_id not in unwanted:
                unwanted[message_id] = until

    def age(self, state: PeerState) -> None:
        """Forget what is over; ids are in the order in which they came."""
        tick = self._core.tick
        over: list[bytes] = []
        for message_id, until in state.unwanted.items():
            if until > tick:
                break
            over.append(message_id)
        if len(over) == len(state.unwanted):
            state.unwanted.clear()
            return
        for message_id in over:
            del state.unwanted[message_id]
