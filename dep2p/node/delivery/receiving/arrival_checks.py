"""Checks received publishes before any reader gets them: the author's right, the size, the seal and the validators."""

from collections.abc import Callable

from dep2p.errors import MessageTooLargeError, PublishRefusedError, SealedContentError
from dep2p.node.delivery.arrival import Arrival
from dep2p.node.delivery.context import DeliveryContext
from dep2p.node.delivery.programs.local_programs import LocalPrograms
from dep2p.node.delivery.receiving.broker_intake import BrokerIntake
from dep2p.node.pubsub.service import PubSub
from dep2p.protocols.delivery.outcome_codes import MessageOutcome, OutcomeCode
from dep2p.protocols.rights.right_set import RightKind
from dep2p.protocols.rights.seal_mark import is_sealed
from dep2p.types import PeerId


class ArrivalChecks:
    """Rejects the messages that fail a check. ``on_new`` is called with each other one that has not come before."""

    def __init__(
        self,
        context: DeliveryContext,
        pubsub: PubSub,
        programs: LocalPrograms,
        broker: BrokerIntake,
        on_new: Callable[[Arrival], None],
    ) -> None:
        self._context = context
        self._rights = context.gate.rights
        self._pubsub = pubsub
        self._programs = programs
        self._broker = broker
        self._on_new = on_new

    def may_publish_all(self, author: PeerId, topics: set[str]) -> bool:
        """Whether ``author`` is another member that may publish on all these topics, which are valid and have no
        validators. Its batch can then skip the checks of `admitted`."""
        rights = self._rights.of(author)
        if rights is None or author == self._rights.own or not topics.isdisjoint(self._pubsub.validators.by_topic):
            return False
        if not all([rights.allows(RightKind.PUBLISH, topic) for topic in topics]):
            return False
        return self._pubsub.logged.are_valid(topics)

    async def admitted(self, arrivals: list[Arrival]) -> list[Arrival]:
        """Check each message's rights, size and validators, decrypting it if needed. Reject those that fail, and return
        the others."""
        admitted: list[Arrival] = []
        validated, own = self._pubsub.validators.by_topic, self._rights.own
        for each in arrivals:
            message, reason = each.message, self._objection(each)
            if not reason:
                is_foreign = each.author != own and not each.is_for_programs
                is_new = is_foreign and not self._programs.states.has_come(message.id)
                is_judged = is_foreign and message.topic in validated
                each.payload = message.data
                if is_judged or is_sealed(message.data):
                    # The author may lose its right during either wait.
                    reason = await self._open(each, is_judged=is_judged) or self._objection(each)
                if is_new and not reason:
                    self._on_new(each)
            if reason:
                each.source.answer(each, "rejected", reason)
            else:
                admitted.append(each)
        return admitted

    def _objection(self, arrival: Arrival) -> MessageOutcome | None:
        """Return why a message's author, topic or size is not allowed; None if all are."""
        message = arrival.message
        if arrival.is_for_programs:  # it has passed when it first came
            return None
        if denial := self._rights.denial(arrival.author, RightKind.PUBLISH, message.topic):
            self._context.counts["messages_denied"] += 1
            return MessageOutcome(OutcomeCode.DENIED, str(denial))
        size_bytes = len(message.data) + message.headers.size_bytes
        try:
            self._pubsub.logged.check(message.topic, size_bytes)
        except MessageTooLargeError:
            guard = self._context.fairness.sizes.guard(
                arrival.author, self._rights.own, self._pubsub.params.message_bytes_max
            )
            guard.may_skip(size_bytes)  # only to report it: its frame was within the cap
            return MessageOutcome(OutcomeCode.TOO_LARGE, guard.refusal("a message", size_bytes))
        except ValueError as error:
            return MessageOutcome(OutcomeCode.INVALID, str(error))
        return None

    def needs_content(self, arrival: Arrival) -> bool:
        """Whether a program or the MQTT broker needs the decrypted content. A capture does not."""
        topic = arrival.message.topic
        has_program = self._pubsub.joined.has_subscription(topic) or self._programs.seats.has_seat(topic)
        return arrival.is_shared_job or has_program or self._broker.is_expected(topic)

    async def _open(self, arrival: Arrival, *, is_judged: bool) -> MessageOutcome | None:
        """Decrypt a message if needed, and run its validators. Returns why it is rejected, if it is."""
        message, payload = arrival.message, arrival.message.data
        try:
            if is_sealed(payload):
                arrival.payload = None  # a capture keeps it sealed
                if is_judged or self.needs_content(arrival):
                    payload = arrival.payload = await self._context.open_sealed("topic", message.topic, payload)
            if is_judged:
                await self._programs.seats.checks.validate(message, arrival.author, payload)
        except PublishRefusedError:
            return MessageOutcome(OutcomeCode.INVALID, "a validator of the topic refused it")
        except SealedContentError as error:
            arrival.refusal, arrival.is_unreadable = MessageOutcome(OutcomeCode.UNREADABLE, str(error)), True
        # A capture may keep what this node cannot read, but not without the consent of the topic's validators.
        return arrival.refusal if is_judged else None
