"""Hands received publishes to this node's programs and workers, and gives each sender its answer.

This is the shell of `protocols.delivery.settlement`. It gathers the facts of a message and its topic, `next_step` turns
them into a `ReceiverStep`, and this file carries that out. The captures and the MQTT broker have had their turn, and
have left their results in the `Arrival`.
"""

from collections.abc import Callable

import trio
from msgspec import structs

from dep2p.base.system.clocks import boot_s
from dep2p.errors import MessageTooLargeError, StoreError, StreamClosedError
from dep2p.node.delivery.arrival import Arrival
from dep2p.node.delivery.base.journal import STORE_RETRY_S
from dep2p.node.delivery.jobs.intake import JobIntake
from dep2p.node.delivery.log.message_log import MessageLog
from dep2p.node.delivery.log.record_entry import RecordEntry
from dep2p.node.delivery.programs.local_programs import LocalPrograms
from dep2p.node.delivery.programs.seat_store import SeatedMessage
from dep2p.node.delivery.receiving.broker_intake import BrokerIntake
from dep2p.node.delivery.sending.sender import PeerSender
from dep2p.node.delivery.types import TTL_MAX_S
from dep2p.node.history.capture.service import Captures
from dep2p.node.pubsub.service import PubSub
from dep2p.protocols.delivery.lanes import PROGRAM_LANES
from dep2p.protocols.delivery.outcome_codes import SUCCESS, MessageOutcome, OutcomeCode
from dep2p.protocols.delivery.records import CopyPurpose, GapSubject
from dep2p.protocols.delivery.settlement import MessageFacts, ReceiverStep, TopicFacts, next_step


class ProgramDispatch:
    """The last stage of receiving. ``outcome_of`` is `ForwardedMessages.outcome_of`."""

    def __init__(
        self,
        log: MessageLog,
        pubsub: PubSub,
        captures: Captures,
        programs: LocalPrograms,
        jobs: JobIntake,
        broker: BrokerIntake,
        outcome_of: Callable[[str, bytes, int], MessageOutcome | None],
    ) -> None:
        self._log = log
        self._context = log.context
        self._own = log.context.gate.rights.own
        self._pubsub = pubsub
        self._captures = captures
        self._programs = programs
        self._jobs = jobs
        self._broker = broker
        self._outcome_at = outcome_of

    async def hand_over(self, arrivals: list[Arrival]) -> None:
        """Offer, store, acknowledge or reject each message in order, as `next_step` decides."""
        topics: dict[tuple[str, bool], TopicFacts] = {}
        later: list[Arrival] = []
        for each in arrivals:
            if each.source.is_over:
                return
            key = each.message.topic, each.is_open_to_groups
            if key not in topics:
                topics[key] = self._topic_facts(each)
            step = next_step(self._message_facts(each), topics[key])
            if step is ReceiverStep.STORE_FOR_PROGRAMS:
                later.append(each)  # so that they share a commit
            elif step is ReceiverStep.OFFER_TO_GROUP:
                await self._jobs.offer(each, each.job_of)
            elif step is not ReceiverStep.OFFER_TO_PROGRAMS:
                self._answer(each, step)
            elif not await self._programs.intake.offer(each):  # which may have waited, so the facts are read again
                self._answer(each, next_step(self._message_facts(each, was_offered=True), self._topic_facts(each)))
        while later := await self._keep_for_programs(later):  # noqa: ASYNC110  (a retry)
            await trio.sleep(STORE_RETRY_S)

    def _message_facts(self, arrival: Arrival, *, was_offered: bool = False) -> MessageFacts:
        states, is_from_client = self._programs.states, arrival.is_from_client
        return MessageFacts(
            purpose=arrival.purpose,
            is_job=bool(arrival.job_of),
            is_from_client=is_from_client,
            is_for_seats=arrival.record is not None and arrival.record.is_for_seats,
            is_for_programs=arrival.is_for_programs,
            has_outcome=self.outcome_of(arrival) is not None,
            is_kept=arrival.is_kept,
            is_refused=bool(arrival.refusal),
            is_unreadable=arrival.is_unreadable,
            has_reader_departed=bool(arrival.departure),
            has_reached_programs=is_from_client and states.has_come(arrival.message.id),
            was_offered=was_offered,
            # No subscription takes it, yet a copy awaits a verdict: a program got it, and ended without finishing it.
            was_returned=was_offered and bool(states.awaiting(arrival.message.id)),
        )

    def _topic_facts(self, arrival: Arrival) -> TopicFacts:
        topic, filters = arrival.message.topic, self._programs.filters
        is_captured = self._captures.captures_here(topic)
        if self._programs.is_unused:  # as on most hubs, which then save the questions below
            return TopicFacts(is_captured=is_captured)
        return TopicFacts(
            knows_programs=True,
            is_subscribed=bool(self._pubsub.logged.programs(topic, with_groups=arrival.is_open_to_groups)),
            has_seat=self._programs.seats.has_seat(topic),
            was_read=filters.was_read(topic),
            is_returning=filters.is_returning(topic),
            is_overdue=filters.is_overdue(topic),
            is_captured=is_captured,
            is_stopping=self._context.is_draining,
            can_store=self._context.journal.is_durable or self._broker.reader is not None,
        )

    def outcome_of(self, arrival: Arrival) -> MessageOutcome | None:
        """Return the result of a duplicate that came by another route; None without one."""
        return None if arrival.place is None else self._outcome_at(*arrival.place)

    def _answer(self, arrival: Arrival, step: ReceiverStep) -> None:
        """Carry out a `ReceiverStep` that needs no waiting, and give the message's link the verdict."""
        answer = arrival.source.answer
        match step:
            case ReceiverStep.CONFIRM:
                answer(arrival, "kept")
            case ReceiverStep.REJECT:
                answer(arrival, "rejected", arrival.refusal)
            case ReceiverStep.REJECT_FOR_DEPARTURE:
                answer(arrival, "rejected", arrival.departure)
            case ReceiverStep.REPEAT_OUTCOME:
                outcome = arrival.refusal or self.outcome_of(arrival) or SUCCESS
                answer(arrival, "handled" if outcome == SUCCESS else "rejected", outcome)
            case ReceiverStep.ASK_AGAIN:
                answer(arrival, "absent")
            case ReceiverStep.WAIT_FOR_PROGRAM:
                if arrival.is_kept or arrival.is_from_client or not self._programs.endings.reject_if_ended(arrival):
                    self._programs.intake.leave_with_sender(arrival)
            case ReceiverStep.RELEASE_AS_LOST:
                self._context.drops.lose("messages_dropped_program_gone")
                self._programs.gaps.add(GapSubject(arrival.message.topic), 1)
                self._programs.intake.confirm_without_program(arrival)
            case _:
                assert step is ReceiverStep.RELEASE
                self._programs.intake.confirm_without_program(arrival)

    # This node's lanes to its own programs

    def would_store(self, arrival: Arrival) -> bool:
        """Whether `hand_over` would now move the message to this node's own outbox."""
        return next_step(self._message_facts(arrival), self._topic_facts(arrival)) is ReceiverStep.STORE_FOR_PROGRAMS

    async def _keep_for_programs(self, arrivals: list[Arrival]) -> list[Arrival]:
        """Append messages to the lanes of this node's programs; return those that must be tried again."""
        appended: list[tuple[Arrival, RecordEntry]] = []
        try:
            for each in arrivals:
                assert each.record is not None
                is_caught_up = self._log.is_caught_up(self._own)
                record = structs.replace(each.record, author=each.author)
                if not self._topic_facts(each).has_program:  # it must not wait for a program that has never subscribed
                    record.purpose = CopyPurpose.ONLY_SEATS
                record.is_timed, ttl_s = each.late_at_s is not None, TTL_MAX_S
                if each.late_at_s is not None:
                    self._context.ages.note_sleep()
                    ttl_s = min(ttl_s, max(0.001, each.late_at_s - boot_s()))
                entry = RecordEntry(
                    record, ttl_s, self._program_lanes, trio.current_time() if record.is_timed else None
                )
                await self._log.appender.append(entry)
                # Running programs need not wait for the commit.
                if entry.kept and each.payload is not None and not self._programs.states.has_come(each.message.id):
                    content = SeatedMessage(each.message, each.author, each.payload, each.late_at_s)
                    self._programs.intake.offer_early(content, ttl_s, each.groups, is_caught_up=is_caught_up)
                appended.append((each, entry))
        except StreamClosedError:  # this node stops: its next run gets the rest
            pass
        except MessageTooLargeError as error:
            (each := arrivals[len(appended)]).source.answer(
                each, "rejected", MessageOutcome(OutcomeCode.TOO_LARGE, str(error))
            )
            del arrivals[len(appended)]
        failed: list[Arrival] = []
        for each, entry in appended:
            try:
                await entry.stored()
                each.source.answer(each, "rejected" if each.refusal else "handled", each.refusal)
            except StoreError:
                failed.append(each)
        return [each for each in (*failed, *arrivals[len(appended) :]) if not each.source.is_over]

    def _program_lanes(self, topic: str) -> list[PeerSender]:
        return [self._log.lane_of_topic(self._own, topic, PROGRAM_LANES, self._programs.filters.prefixes())]
