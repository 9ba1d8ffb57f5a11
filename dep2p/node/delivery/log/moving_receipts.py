"""Keeps a publisher's receipt valid when its message moves to another worker, a successor or a newly learnt reader.

Invariant: a moving receipt ends at most once, and its state is final. `_end` checks that, and empties `parts`, so the
later results of those parts are ignored.
"""

from collections.abc import Container, Sequence
from functools import partial
from weakref import WeakSet, WeakValueDictionary

from dep2p.node.delivery.receipts import MessageCopies, Receipt
from dep2p.protocols.delivery.outcome_codes import MessageOutcome, OutcomeCode
from dep2p.protocols.delivery.states import DeliveryState
from dep2p.types import PeerId


class MovingReceipt(Receipt, eq=False, kw_only=True):
    """A receipt whose outcome comes from its ``parts``, the receipts of the message's copies. All or one must
    succeed."""

    needs_all: bool
    parts: Sequence[Receipt] = ()
    final_state: DeliveryState
    """The final state to report once no part is pending."""

    def follow(self, part: Receipt) -> None:
        """Add a copy's receipt to the parts that decide the outcome."""
        self.parts = (*self.parts, part)
        part.watch(partial(self._review, part))
        self._review(part)

    def hurry(self) -> None:
        for part in self.parts:
            part.hurry()

    def let_go(self, part: Receipt) -> None:
        """Stop waiting for one part, and complete this receipt if that was the last."""
        self.parts = [each for each in self.parts if each.id != part.id]
        if not self.parts:
            self._end()

    def _review(self, part: Receipt) -> None:
        if not part.has_ended or part not in self.parts:
            return
        self.final_state = part.state
        self.tries: int = part.tries
        self.was_refused: bool = part.was_refused
        text = f"{part.peer}: {part.reason}" if part.reason and part.peer != self.peer else part.reason
        self.outcome: MessageOutcome = MessageOutcome(part.outcome.code, text)
        is_success = part.state is DeliveryState.ACKNOWLEDGED
        if is_success != self.needs_all:  # the first failure decides "all", and the first success "any"
            self._end()
        else:
            self.let_go(part)

    def _end(self) -> None:
        if not self.has_ended:
            self.state: DeliveryState = self.final_state
            self.parts = ()
            if self.state is DeliveryState.FAILED and self.code is OutcomeCode.PENDING:
                self.outcome = MessageOutcome(OutcomeCode.NO_READER, self.reason or "no member subscribes to its topic")
            self.ended()


class CrowdReceipt(MovingReceipt, eq=False, kw_only=True):
    """The one receipt for a crowd of offline subscribers, which share a copy. Each gets its own when it returns."""

    awaited: frozenset[PeerId]
    shared: Receipt
    given_to: set[PeerId]

    def given(self, copy: Receipt) -> None:
        """Wait for the copy of a member that has returned, and no longer for the shared one once all have theirs."""
        if copy.peer in self.awaited and not self.has_ended:
            self.given_to.add(copy.peer)
            self.follow(copy)
            if len(self.given_to) == len(self.awaited):
                self.let_go(self.shared)

    def _review(self, part: Receipt) -> None:
        if part is self.shared and part.code is OutcomeCode.PASSED_ON:
            text = "some of its offline subscribers have left, or their messages had to make room"
            part.outcome = MessageOutcome(OutcomeCode.NO_READER, text)
        super()._review(part)


class MovingReceipts:
    """Finds the moving receipt of a message for as long as a program holds it."""

    def __init__(self) -> None:
        self._by_part: WeakValueDictionary[str, MovingReceipt] = WeakValueDictionary()
        self._copies: WeakValueDictionary[str, MessageCopies] = WeakValueDictionary()
        """The copies of each message that a backfill may copy again, by the message's id."""
        self._following: WeakSet[Receipt] = WeakSet()

    def make(self, part: Receipt, *, needs_all: bool = True, has_other_readers: bool = False) -> MovingReceipt:
        """Return a moving receipt that waits for ``part``, to give to the publisher instead of ``part``.

        If every part is released without a result, it succeeds with ``has_other_readers``, and otherwise fails.
        """
        made = self._by_part[part.id] = MovingReceipt(
            part.head,
            part.flags,
            part.body,
            part.created_s,
            ttl_s=part.ttl_s,
            number=part.number,
            peer=part.peer,
            name=part.name,
            topic=part.topic,
            lane=part.lane,
            needs_all=needs_all,
            final_state=DeliveryState.ACKNOWLEDGED if has_other_readers else DeliveryState.FAILED,
        )
        made.follow(part)
        return made

    def make_for_crowd(self, shared: Receipt, awaited: frozenset[PeerId], needs_all: bool) -> CrowdReceipt:
        """Return the receipt for the ``awaited`` members among those that share the copy ``shared``."""
        made = CrowdReceipt(
            shared.head,
            shared.flags,
            shared.body,
            shared.created_s,
            ttl_s=shared.ttl_s,
            number=shared.number,
            peer=shared.peer,
            name=shared.name,
            topic=shared.topic,
            lane=shared.lane,
            needs_all=needs_all,
            final_state=DeliveryState.FAILED,
            awaited=awaited,
            shared=shared,
            given_to=set(),
        )
        self._following.add(made)
        made.follow(shared)
        return made

    def copied(self, original: Receipt, copy: Receipt) -> None:
        """Record a new copy of ``original``, and make its moving receipt, if any, also wait for that copy."""
        self.handed_over(original, copy)
        if self._by_part and (found := self._by_part.get(original.id)) is not None and not found.has_ended:
            self._by_part[copy.id] = found
            found.follow(copy)

    def moved(self, original: Receipt, copy: Receipt) -> None:
        """Make a message's moving receipt wait for ``copy``, and take on that copy's receiver and id."""
        if (found := self._by_part.get(original.id)) is not None and found.id == original.id and not found.has_ended:
            _take_place(found, copy)
        self.copied(original, copy)

    def released(self, original: Receipt) -> None:
        """Stop the moving receipt from waiting for ``original``, which leaves the outbox without a result."""
        if self._by_part and (found := self._by_part.pop(original.id, None)) is not None:
            found.let_go(original)

    # Receipts for a capture or a member that may be replaced

    def relate(self, receipts: Sequence[Receipt], equals: Sequence[Receipt], unaddressed: Receipt | None) -> None:
        """Record which copies a new message's receipts may follow if their readers are replaced.

        These are ``equals``, the copies for interchangeable captures, and any later backfill of ``unaddressed``.
        """
        copies = MessageCopies(equals)
        for each in receipts:
            each.copies = copies
        if unaddressed is not None:
            self._copies[unaddressed.id] = copies

    def expect_copies(self, held: Receipt) -> None:
        """Track the future copies of a message for as long as its receipt is referenced, so that it can follow them."""
        if held.copies is None:
            held.copies = MessageCopies()
        self._copies[held.id] = held.copies

    def handed_over(self, original: Receipt, copy: Receipt) -> None:
        """Add ``copy`` to the tracked copies of ``original``, so that `follow_heirs` can find it."""
        if self._copies and (copies := self._copies.get(original.id)) is not None:
            copies.append(copy)
            copy.copies = copies

    def follow_heirs(self, original: Receipt, heirs: Container[PeerId]) -> bool:
        """Make a receipt report the outcome of the copies for ``heirs``, the members that replace its receiver.

        Returns False if there is no such copy.
        """
        others = (each for each in original.copies or () if each is not original and each not in self._following)
        followed = [each for each in others if each.peer in heirs]
        if not followed:
            return False
        self._following.add(original)
        _take_place(original, followed[-1])
        for each in followed:
            each.watch(partial(_end_with, original, followed))
        _end_with(original, followed)
        return True

    def stop(self) -> None:
        """Wake the tasks that wait for these receipts, because the node stops."""
        for each in [*self._by_part.values(), *self._following]:
            each.left()


def _take_place(receipt: Receipt, copy: Receipt) -> None:
    receipt.peer, receipt.lane, receipt.number = copy.peer, copy.lane, copy.number


def _end_with(receipt: Receipt, copies: list[Receipt]) -> None:
    """End a receipt with the first of its copies that fails, or when all are acknowledged."""
    failed = [each for each in copies if each.has_ended and each.state is not DeliveryState.ACKNOWLEDGED]
    if receipt.has_ended or not (failed or all(each.has_ended for each in copies)):
        return
    deciding = failed[0] if failed else copies[-1]
    _take_place(receipt, deciding)
    receipt.state = deciding.state
    receipt.outcome = deciding.outcome
    receipt.was_refused = deciding.was_refused
    receipt.tries = max(receipt.tries, deciding.tries)
    receipt.ended()
