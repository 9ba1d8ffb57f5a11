"""Chooses the receipts that a publisher gets, from those of all copies of its message."""

from collections.abc import Sequence
from functools import partial
from itertools import chain

from dep2p.calls.receipts import needed_of
from dep2p.node.delivery.accepting.audience import Audience
from dep2p.node.delivery.accepting.copies import CopyRole, MessageCopy
from dep2p.node.delivery.accepting.parts import PublisherParts
from dep2p.node.delivery.receipts import Receipt
from dep2p.protocols.delivery.lanes import UNASKED_LANE
from dep2p.protocols.delivery.outcome_codes import MessageOutcome, OutcomeCode


def publisher_receipts(
    parts: PublisherParts, audience: Audience, copies: Sequence[MessageCopy], receipts: Sequence[Receipt], items: int
) -> list[list[Receipt]]:
    """Choose for each of ``items`` messages. ``receipts`` has one for each of its ``copies``, message by message."""
    count = len(copies)
    if count == 1 and audience.readers and audience.counted == audience.readers:  # the publisher gets every receipt
        chosen = [[each] for each in receipts]
    else:
        chosen = [_of_message(parts, audience, copies, receipts[at * count : (at + 1) * count]) for at in range(items)]
    for receipt in chain.from_iterable(chosen) if audience.restarting else ():
        receipt.awaits_restart = receipt.peer in audience.restarting
    return chosen


def _of_message(
    parts: PublisherParts, audience: Audience, copies: Sequence[MessageCopy], of_copies: Sequence[Receipt]
) -> list[Receipt]:
    """Return the receipts that decide one message's result. ``of_copies`` has the receipt of each of ``copies``."""
    by_reader = dict(zip(audience.readers, of_copies, strict=False))  # their copies come first
    jobs: list[Receipt] = []
    shared = unaddressed = None
    for at in range(len(audience.readers), len(copies)):
        match copies[at].role:
            case CopyRole.JOB:
                jobs.append(of_copies[at])
            case CopyRole.ABSENT:
                shared = of_copies[at]
            case CopyRole.UNKNOWN:
                unaddressed = of_copies[at]
            case _:
                pass  # no publisher waits for the others
    needs_all, counts_copies = audience.wait_for == "all", isinstance(audience.wait_for, int)
    moving = parts.log.moving_receipts

    captured = [by_reader[peer] for peer in audience.capturing] if len(audience.capturing) > 1 else []
    if not needs_all or audience.named:  # once enough captures have it, an absent one can fetch it from those
        for each in captured:
            each.watch(partial(parts.spare().review, captured, needed_of(audience.wait_for, 1), audience.named))
    receipts = [by_reader[peer] for peer in audience.counted]
    # A receipt that counts copies, or is for a named member, must not stand for a capture that has its own.
    equals = [] if audience.named or counts_copies else captured
    if equals or unaddressed is not None:
        moving.relate(receipts, equals, unaddressed)
    if audience.crowd and shared is not None:
        parts.crowd.add(audience.crowd)
        receipts.append(parts.absent.receipt_for(shared, audience.crowd, needs_all=needs_all))
    if jobs and not counts_copies:
        receipts += map(moving.make, jobs)
    if unaddressed is not None and unaddressed.lane == UNASKED_LANE and (needs_all or not receipts):
        made = moving.make(unaddressed, needs_all=needs_all, has_other_readers=bool(receipts))
        if audience.sharing and not (receipts or made.has_ended):
            made.outcome = MessageOutcome(
                OutcomeCode.PENDING, "only absent members subscribe to its topic, and they may still get it"
            )
        receipts.append(made)
    return receipts
