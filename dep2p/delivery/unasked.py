"""The publishes of a leaf that could not ask its hub who subscribes. "I could ask nobody" is not "nobody wants it".

The readers that the leaf remembers get such a message as usual. A copy waits in a lane without a link. Once a hub has
answered, that copy goes to the other readers, before any later message does.
"""

import math
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import islice
from typing import Any, Final
from weakref import WeakValueDictionary

import trio
from msgspec import structs

from dep2p.delivery.audience import Audience, ReaderLanes
from dep2p.delivery.log import MessageLog
from dep2p.delivery.receipts import Receipt
from dep2p.delivery.record_entry import RecordEntry, sent_to_marks
from dep2p.delivery.sender import PeerSender
from dep2p.delivery.tail import PAGE_ITEMS
from dep2p.errors import Dep2pError
from dep2p.gossipsub.rpc import Extent
from dep2p.protocols.delivery.lanes import UNASKED_LANE
from dep2p.protocols.delivery.records import decode_topic_record
from dep2p.protocols.delivery.states import DeliveryState
from dep2p.pubsub.service import PubSub
from dep2p.types import PeerId

_STARTING_S: Final = 5.0
"""For this long after its start, a leaf expects its hub."""
_RETRY_S: Final = 1.0


class UnaskedReceipt(Receipt, eq=False, kw_only=True):
    """Stands for the readers that are not known yet. Its ``peer`` is this node."""

    needs_all: bool
    parts: Sequence[Receipt] = ()

    def follow(self, parts: Sequence[Receipt]) -> None:
        """End as these messages do."""
        self.parts = parts
        for each in parts:
            each.watch(partial(self._review, each))
        for each in parts:
            self._review(each)

    def _review(self, part: Receipt) -> None:
        if part.has_ended and part in self.parts and not self.has_ended:
            self.parts = [each for each in self.parts if each is not part]
            if not self.parts or self.needs_all != (part.state is DeliveryState.ACKNOWLEDGED):
                self.end(part.state, part.reason and f"{part.peer}: {part.reason}")

    def end(self, state: DeliveryState, reason: str) -> None:
        """Report the outcome."""
        self.state: DeliveryState = state
        self.reason: str = reason
        self.parts = ()
        self.ended()


class UnaskedPublishes:
    """Asks the hub before a publish, or afterwards. ``find``: returns all readers of a topic for a time to live."""

    def __init__(
        self, log: MessageLog, pubsub: PubSub, lanes: ReaderLanes, find: Callable[[str, float], Awaitable[list[PeerId]]]
    ) -> None:
        self._log = log
        self._hubs = pubsub.hubs
        self._lanes = lanes
        self._find = find
        self._starting_until_s = trio.current_time() + _STARTING_S
        self._is_hub_silent = False
        """Whether a publish has waited for the hub in vain since the `lane` last moved."""
        self._receipts: WeakValueDictionary[int, UnaskedReceipt] = WeakValueDictionary()

    @property
    def lane(self) -> PeerSender:
        """The lane in which the messages wait."""
        return self._log.lane(self._log.context.gate.rights.own, UNASKED_LANE)

    async def ask(self, topic: str, timeout_s: float, *, waits_again: bool = False) -> bool:
        """Return whether this node knows all subscribers of a topic, and has no earlier message left to ask about.

        ``waits_again``: wait even for a hub that has left an earlier publish without an answer.
        """
        hubs = self._hubs
        if not hubs.is_leaf or self._is_known(topic):
            return True
        if self._is_hub_silent and self.lane.backlog and not waits_again:
            return False
        with trio.move_on_after(timeout_s) as asking:
            with trio.move_on_at(self._starting_until_s):
                await hubs.wait_for_hub()
            await hubs.learn(topic, Extent.ALL)
        backlog = 0 if asking.cancelled_caught else math.inf
        while hubs.connected() and 0 < self.lane.backlog < backlog:
            backlog = self.lane.backlog
            with trio.move_on_after(timeout_s):
                await self.lane.flush()
        is_known = self._is_known(topic)
        self._is_hub_silent = not is_known and bool(hubs.connected())
        return is_known

    def _is_known(self, topic: str) -> bool:
        return not self._hubs.watch(topic, Extent.ALL) and bool(self._hubs.connected()) and not self.lane.backlog

    def without_newcomers(self, audience: Audience, topic: str) -> Audience:
        """Leave out the readers that a hub has named since a waiting message, which the next one must not overtake."""
        first = next((each for each in self.lane.core.unsettled.values() if each.topic == topic), None)
        if first is None or audience.served is None or isinstance(audience.wait_for, int):
            return audience
        earlier = {self.lane.peer, *(decode_topic_record(first.body).served or ())}
        if not self._hubs.connected():  # members on the same network must not wait for the uplink
            earlier.update(audience.present)
        return audience.without(set(audience.served) - earlier)

    def receipt_for(self, waiting: Receipt, *, needs_all: bool) -> Receipt:
        """Return the receipt of a message in the `lane`."""
        fields: dict[str, Any] = structs.asdict(waiting) | {"waiting": None, "needs_all": needs_all}
        made = self._receipts[waiting.number] = UnaskedReceipt(**fields)
        made.follow([waiting])
        return made

    async def run(self) -> None:
        """Serve until cancelled."""
        try:
            while True:
                while not self.lane.core.unsettled:
                    await self.lane.came.wait()
                if self._hubs.is_leaf:
                    await self._hubs.wait_for_hub()
                try:
                    await self._resolve(list(islice(self.lane.core.unsettled.values(), PAGE_ITEMS)))
                except Dep2pError as error:
                    self.lane.last_error = str(error)
                    await trio.sleep(_RETRY_S)
        finally:
            for each in list(self._receipts.values()):
                each.left()

    async def _resolve(self, page: list[Receipt]) -> None:
        usual_s, hubs = self._log.policy.age_max_s, self._hubs
        for each in page:  # one round trip for all topics
            hubs.watch(each.topic, Extent.ALL)
        found = {key: await self._find(*key) for key in dict.fromkeys((each.topic, each.ttl_s) for each in page)}
        if hubs.is_leaf and not hubs.connected():
            return
        self._is_hub_silent = False
        for (topic, _), readers in found.items():
            self._log.context.gaps.assign_unasked(topic, readers)
        appended: list[tuple[Receipt, RecordEntry, bool]] = []
        try:
            for each in page:
                record = decode_topic_record(each.body)
                served, record.served = record.served or (), None
                peers = [] if each.has_ended else [one for one in found[each.topic, each.ttl_s] if one not in served]
                record.sent_to = sent_to_marks([*served, *peers])
                left_s = max(0.001, each.created_s + (each.ttl_s or usual_s) - trio.current_time())
                entry = RecordEntry(
                    record, left_s, partial(self._lanes_of, peers, record.is_from_client), self._log.uploads
                )
                await self._log.append(entry)
                appended.append((each, entry, bool(served or peers)))
        finally:
            for each, entry, has_readers in appended:
                await entry.stored()
                self._finish(each, entry.receipts, has_readers=has_readers)
        await self._log.context.journal.commit()
        await trio.lowlevel.checkpoint()

    def _lanes_of(self, peers: list[PeerId], is_from_client: bool, topic: str) -> list[PeerSender]:
        return [self._lanes.lane(peer, topic, is_from_client) for peer in peers]

    def _finish(self, waiting: Receipt, further: Sequence[Receipt], *, has_readers: bool) -> None:
        receipt = self._receipts.get(waiting.number)
        if receipt is not None and not receipt.has_ended:
            if further:
                receipt.follow(further)
            elif not has_readers:
                receipt.end(DeliveryState.FAILED, "no member subscribes to its topic")
        self.lane.finish([waiting])
