"""Decides what becomes of a published message at its receiver, after the captures and the MQTT broker have had it."""

from enum import Enum, auto

from msgspec import Struct

from dep2p.protocols.delivery.records import CopyPurpose


class ReceiverStep(Enum):
    """What the receiver does next with a message."""

    REPEAT_OUTCOME = auto()
    """Give the verdict that the copy from another route has got."""
    OFFER_TO_GROUP = auto()
    OFFER_TO_PROGRAMS = auto()
    """If none takes it, decide again with ``was_offered``."""
    STORE_FOR_PROGRAMS = auto()
    """Move it to this node's own log, where slow programs delay no session and no capture."""
    CONFIRM = auto()
    REJECT = auto()
    REJECT_FOR_DEPARTURE = auto()
    RELEASE = auto()
    """Put it into the empty seats, and let the sender forget it."""
    RELEASE_AS_LOST = auto()
    """The same, and report that a program which has not come back will miss it."""
    WAIT_FOR_PROGRAM = auto()
    """Leave it to the sender, which repeats it when a program subscribes."""
    ASK_AGAIN = auto()


class MessageFacts(Struct, kw_only=True):
    """What is known of one message."""

    purpose: CopyPurpose = CopyPurpose.READERS
    is_job: bool = False
    is_from_client: bool = False
    """An MQTT client published it, so no receipt says that a program has handled it."""
    is_for_programs: bool = False
    """It comes from this node's own log, after `ReceiverStep.STORE_FOR_PROGRAMS`."""
    has_outcome: bool = False
    """A program has finished the copy from another route."""
    is_kept: bool = False
    """A capture or the MQTT broker has it."""
    is_refused: bool = False
    """One of its readers here will never get it."""
    is_unreadable: bool = False
    has_reader_departed: bool = False
    may_come_by_gossip: bool = False
    has_reached_programs: bool = False
    """They have finished it, or hold the copy from an earlier link."""
    was_offered: bool = False
    """No program has taken it just now."""
    was_returned: bool = False
    """A program had it, and has ended without a verdict."""


class TopicFacts(Struct, frozen=True, kw_only=True):
    """What is known of this node and its readers of one topic. It holds for a whole batch."""

    knows_programs: bool = False
    """Some program subscribes to any topic, did so lately, or is expected to."""
    is_subscribed: bool = False
    has_seat: bool = False
    was_read: bool = False
    """A program read it within the usual life of a message."""
    is_returning: bool = False
    """A program read it until this node restarted, and may still come back."""
    is_overdue: bool = False
    """Such a program is late, or will not come back."""
    is_captured: bool = False
    is_stopping: bool = False
    can_store: bool = False
    """This node has a disk, or sessions that must not wait for its programs."""

    @property
    def has_program(self) -> bool:
        """Whether a program reads the topic, or has ended only with this node."""
        ended_with_node = self.was_read and (self.is_overdue or self.is_stopping)
        return self.is_subscribed or self.is_returning or ended_with_node


def next_step(message: MessageFacts, topic: TopicFacts) -> ReceiverStep:
    """Return what to do with a message. The first rule that applies decides."""
    if message.was_offered:
        return _step_without_program(message, topic)
    if message.has_outcome:
        return ReceiverStep.REPEAT_OUTCOME
    if message.is_job:
        return ReceiverStep.OFFER_TO_GROUP
    if message.purpose is CopyPurpose.ONLY_CAPTURES:
        return ReceiverStep.CONFIRM if message.is_kept else ReceiverStep.REJECT
    if message.is_kept and not (topic.knows_programs or message.is_refused or message.may_come_by_gossip):
        return ReceiverStep.CONFIRM
    is_new_from_client = message.is_from_client and not (message.is_for_programs or message.has_reached_programs)
    if is_new_from_client and topic.can_store and (topic.has_seat or topic.has_program):
        return ReceiverStep.STORE_FOR_PROGRAMS
    return ReceiverStep.OFFER_TO_PROGRAMS


def _step_without_program(message: MessageFacts, topic: TopicFacts) -> ReceiverStep:
    had_program = message.was_returned or (message.is_for_programs and message.purpose is not CopyPurpose.ONLY_SEATS)
    is_owed_to_program = topic.is_returning or (topic.was_read and (had_program or topic.is_stopping))
    if is_owed_to_program and not message.is_unreadable:
        return ReceiverStep.WAIT_FOR_PROGRAM
    if message.is_refused or message.is_kept:
        return ReceiverStep.RELEASE
    if message.is_from_client:  # it is only for readers that have not left
        return ReceiverStep.RELEASE_AS_LOST if topic.is_overdue else ReceiverStep.RELEASE
    if topic.is_captured:
        return ReceiverStep.ASK_AGAIN
    if message.has_reader_departed and not topic.was_read:
        return ReceiverStep.REJECT_FOR_DEPARTURE
    return ReceiverStep.WAIT_FOR_PROGRAM
