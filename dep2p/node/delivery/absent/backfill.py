"""Gives a newly learnt reader the messages that already wait in other lanes, in the background.

Invariant: the reader gets each of these messages once, and before any later message. A backfill first reserves enough
numbers in the reader's lane, and that lane sends nothing beyond the first reserved number that is still unwritten. Each
page of copies is committed with the backfill's progress, so a crash neither skips nor repeats a message. The source
lane is *pinned* meanwhile: no message that is still to be copied is deleted without a report.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import cache, partial
from typing import Final

import trio
from msgspec import Struct, msgpack, structs

from dep2p.errors import StoreError
from dep2p.gossipsub.chained_headers import decoded_chained_headers
from dep2p.gossipsub.headers import OwnHeader
from dep2p.node.delivery.base.journal import STORE_RETRY_S
from dep2p.node.delivery.lane_choice.client_lanes import ClientLanes
from dep2p.node.delivery.log.message_log import MessageLog
from dep2p.node.delivery.receipts import DISPENSABLE, Receipt, copy_of_receipt
from dep2p.node.delivery.sending.disk_tail import PAGE_ITEMS
from dep2p.node.delivery.sending.rows import stored_receipts, stored_ttl
from dep2p.node.delivery.sending.sender import PeerSender
from dep2p.node.pubsub.logged import mark_of
from dep2p.protocols.delivery.lanes import CLIENT_LANE, PRECAUTION_LANE, UNASKED_LANE, owner_named
from dep2p.protocols.delivery.late_readers import (
    PLAN_NOTE,
    BackfillPlan,
    CopyRule,
    InheritingReaders,
    LateCaptures,
    LateGroup,
    LateReaders,
    ReturnedReaders,
    SeqnoSet,
    WaitingRecord,
    stored_plans,
)
from dep2p.protocols.delivery.records import decode_topic_record, encode_topic_record
from dep2p.storage.delivery_store import OutboxRow, SendWindowRow

_PAGE_BYTES: Final = 262_144


def waiting_record(log: MessageLog, message: Receipt) -> WaitingRecord:
    """Decode a pending publish, with the facts from which a backfill can tell which readers it was addressed to."""
    record, context = decode_topic_record(message.body), log.context
    marks = decoded_chained_headers(record.headers).own.get(OwnHeader.CAPTURED_BY)
    return WaitingRecord(
        record,
        accepted_s=context.ages.stamp_us(message.created_s) / 1e6,
        patience_s=max(context.limits.pubsub_absent_subscriber_s, message.ttl_s or log.policy.age_max_s),
        captured_by=marks if isinstance(marks, bytes) else b"",
    )


class _Copy(Struct, frozen=True):
    original: Receipt
    made: Receipt


class _PageCommit:
    """One batch of copies for the journal (an `Addition`), committed together with the progress of its backfill."""

    refusals = None

    def __init__(
        self, realm: str, target: PeerSender, rows: Sequence[OutboxRow], plan: BackfillPlan, *, may_spend: bool
    ) -> None:
        self.rows = rows
        self.notes: Mapping[tuple[str, str], bytes] = {(realm, PLAN_NOTE + plan.name): msgpack.encode(plan)}
        self.may_spend = may_spend
        self.is_stored = False
        self.ended = trio.Event()
        self._realm = realm
        self._target = target

    def windows(self) -> dict[tuple[str, str], SendWindowRow]:
        core = self._target.core
        return {(self._realm, self._target.key): SendWindowRow(core.epoch, core.epoch_end)}

    def accept(self) -> None:
        self.is_stored = True
        self.ended.set()

    def refuse(self, error: Exception) -> None:
        self.ended.set()

    def doubt(self, error: Exception) -> None:
        """Keep waiting while the commit's outcome is unknown: `accept` or `refuse` follows."""


class Backfill:
    """Copies pending messages from one lane to another for newly learnt readers, in background tasks.

    ``sent_to`` returns the encoded list of a topic's receivers, which each copy gets as its `TopicRecord.sent_to`.
    """

    def __init__(self, log: MessageLog, clients: ClientLanes, sent_to: Callable[[str], bytes | None]) -> None:
        self.on_copied: list[Callable[[Receipt, Receipt], None]] = []
        """Each is called with a message and its copy, once that is stored."""
        self._clients = clients
        self._log = log
        self._context = log.context
        self._journal = log.context.journal
        self._sent_to = sent_to
        self._turns = trio.Semaphore(2)
        """Limits how many batches are in memory when many readers appear together."""

    def resume(self) -> None:
        """Resume the backfills that a restart has interrupted.

        `restore_log` has already reserved their numbers in the target lanes, and protected their source lanes.
        """
        for plan in stored_plans(self._context.notes):
            self._context.start(partial(self._carry_out, plan))

    def plan(self, source: PeerSender, target: PeerSender, rule: CopyRule, *, first: int = 0) -> None:
        """Start copying to ``target`` the messages now in ``source`` that ``rule`` selects, from the number ``first``
        on."""
        numbers = range(max(first, source.core.settled + 1), source.core.next_number)
        if not numbers:
            return
        if not self._journal.is_durable:
            waiting = [each for number, each in source.core.unsettled.items() if number in numbers]
            for each in self._copies(waiting, target, rule, SeqnoSet()):
                target.reserve(each.made)
                target.add(each.made)
                self._follow(each, rule)
            self._clients.note_backfill(target)
            return
        places = target.tail.set_aside(len(numbers))
        target.last_topic_number = places[-1]
        self._clients.note_backfill(target)
        plan = BackfillPlan(source.key, numbers.start, numbers.stop, target.key, places.start, places.stop, rule)
        source.pins.add()
        self._context.note(PLAN_NOTE + plan.name, msgpack.encode(plan))
        self._context.start(partial(self._carry_out, plan))

    async def _carry_out(self, plan: BackfillPlan) -> None:
        source, target = self._log.lane_at(plan.source), self._log.lane_at(plan.target)
        await source.until_stored(plan.source_end)
        while target.core.is_storing(plan.target_next):  # reading the copies would pass over that message
            await target.came.wait()
        copied = SeqnoSet()
        while plan.source_next < plan.source_end and plan.target_end in target.tail.unfilled:
            async with self._turns:
                advanced = await self._copy_page(plan, target, copied)
            if advanced is None:
                copied = SeqnoSet()  # it has those of the failed page
                await trio.sleep(STORE_RETRY_S)
            plan = advanced or plan
        self._context.note(PLAN_NOTE + plan.name, None)
        target.tail.end_filling(plan.target_end)
        target.came.wake_all()
        target.go_on()
        if isinstance(plan.rule, LateCaptures | InheritingReaders):
            await self._wait_for_spare_copies()
        source.pins.remove()

    async def _wait_for_spare_copies(self) -> None:
        """Wait until the messages that this node accepted while it was cut off have been copied to its new readers.

        A replacement gets the old reader's newer messages from there. If one left the old reader's lane before that,
        its receipt would find no copy to follow, and would fail.
        """
        for lane in self._log.lanes_of(self._context.gate.rights.own):
            while lane.lane in (UNASKED_LANE, PRECAUTION_LANE) and lane.pins:
                await lane.came.wait()

    async def _copy_page(self, plan: BackfillPlan, target: PeerSender, copied: SeqnoSet) -> BackfillPlan | None:
        """Copy and commit one batch. Returns the plan for the rest, or None if the store has failed."""
        assert self._log.lane_at(plan.source).pins
        realm, numbers = self._context.realm_id, range(plan.source_next, plan.source_end)
        try:
            rows = await self._journal.read(realm, plan.source, numbers, PAGE_ITEMS, _PAGE_BYTES)
        except StoreError:
            return None
        copies = self._copies(stored_receipts(self._context, plan.source, rows), target, plan.rule, copied)
        made = [each.made for each in copies]
        for number, message in enumerate(made, plan.target_next):
            message.number = number
        source_next = rows[-1].number + 1 if rows else plan.source_end
        advanced = structs.replace(plan, source_next=source_next, target_next=plan.target_next + len(made))
        assert advanced.target_next <= plan.target_end
        if not made:
            return advanced
        if not await self._commit(advanced, target, made):
            return None
        if plan.target_end not in target.tail.unfilled:  # the lane was dropped during the commit
            self._journal.remove_all(realm, target.key, [each.number for each in made])
            return advanced
        target.tail.fill(plan.target_end, made)
        for each in copies:
            self._log.outcomes.created(each.made)
            self._follow(each, plan.rule)
        if self._log.uploads is not None and target.peer != self._context.gate.rights.own:
            self._log.uploads.added(target)
        target.go_on()
        return advanced

    def _follow(self, copy: _Copy, rule: CopyRule) -> None:
        """Make the publisher's receipt for the original message track the copy. If the message was counted as missed by
        this reader, take that back."""
        for each in self.on_copied:
            each(copy.original, copy.made)
        if isinstance(rule, LateReaders) and rule.had_lapsed(waiting_record(self._log, copy.original)):
            self._context.gaps.remove_lapsed(copy.made.peer, copy.made.topic)
        if not isinstance(rule, LateCaptures | InheritingReaders):
            self._log.moving_receipts.copied(copy.original, copy.made)
            return
        source, number = self._log.lane(owner_named(copy.original.peer), copy.original.lane), copy.original.number
        if (held := source.core.unsettled.get(number) or source.tail.held.get(number)) is not None:
            self._log.moving_receipts.expect_copies(held)
        self._log.moving_receipts.handed_over(copy.original, copy.made)

    async def _commit(self, plan: BackfillPlan, target: PeerSender, made: list[Receipt]) -> bool:
        realm, stamp_us = self._context.realm_id, self._context.ages.stamp_us
        rows: list[OutboxRow] = []
        for each in made:
            at_us, (flag, ttl_ms) = stamp_us(each.created_s), stored_ttl(self._context, each)
            rows.append(
                OutboxRow(realm, target.key, each.number, at_us, "", "", b"", each.flags | flag, each.body, ttl_ms)
            )
        # A backlog that has filled the disk can leave it only through its copies, one page at a time.
        self._journal.add(commit := _PageCommit(realm, target, rows, plan, may_spend=not target.items))
        await commit.ended.wait()
        return commit.is_stored

    def _copies(self, waiting: Sequence[Receipt], target: PeerSender, rule: CopyRule, copied: SeqnoSet) -> list[_Copy]:
        run = b"" if self._log.uploads is None else self._log.uploads.run_for([target])
        mark, sent_to, copies = mark_of(target.peer), cache(self._sent_to), list[_Copy]()
        for each in waiting:
            record = None if each.head else rule.copy(waiting_record(self._log, each), target.peer, mark)
            if record is None:
                continue
            if isinstance(rule, LateCaptures):
                # Captures that come and go get each other's copies, which would otherwise multiply.
                if record.seqno in copied:
                    continue
                copied.add(record.seqno)
            if isinstance(rule, LateGroup) or record.is_from_client == (target.lane == CLIENT_LANE):
                was_named = record.may_be_named
                record = structs.replace(
                    record, run=run, sent_to=sent_to(record.topic), served=None, served_groups=None
                )
                if record.may_be_named != was_named:
                    record.names_peers = was_named
                copies.append(_Copy(each, copy_of_receipt(each, target.peer, target.lane, encode_topic_record(record))))
                if isinstance(rule, ReturnedReaders):  # the member may leave again, for good
                    copies[-1].made.flags = DISPENSABLE
        return copies
