"""The outcome of a reliable message: a code, by which programs decide, and a text, which is only for people. Pure."""

from enum import StrEnum
from typing import Final

from msgspec import Struct


class OutcomeCode(StrEnum):
    """What has become of a reliable message. Decide by this code, since the words of a reason may change."""

    PENDING = "pending"
    """It has not ended."""
    AWAITS_RESTART = "awaits_restart"
    """It has not ended: the topic's only subscriber has just ended, and it waits for that to start again."""
    AWAITS_CAPTURE = "awaits_capture"
    """In a listing of the outbox: its capture has ended, and it is kept for another."""
    AWAITS_WORKER = "awaits_worker"
    """In a listing of the outbox: its member was removed, and it is kept for another worker of its group."""
    AWAITS_SUCCESSOR = "awaits_successor"
    """In a listing of the outbox: its member was replaced, and it is kept for the successor."""
    HANDLED = "handled"
    """It is acknowledged."""

    REJECTED = "rejected"
    """The receiver has rejected it, and its code for that is not known."""
    HANDLER_FAILED = "handler_failed"
    """Its handler has raised an error."""
    KILLED_PROGRAM = "killed_program"
    """It has killed its program again and again."""
    SCRIPT_ENDED = "script_ended"
    """A script has ended without reading it. That is no loss if the message has other readers."""
    SERVICE_ENDED = "service_ended"
    """Its subscription has ended, and has not come back."""
    NO_CAPTURE = "no_capture"
    """The receiver no longer captures its topic."""
    CAPTURE_FAILED = "capture_failed"
    """The receiver's capture could not store it."""
    TAKEN_OVER = "taken_over"
    """Another MQTT site keeps this spare copy from now on."""
    DENIED = "denied"
    """Its sender lacks the right to send it."""
    TOO_LARGE = "too_large"
    """It exceeds the receiver's size limit."""
    INVALID = "invalid"
    """A validator has refused it, or it is malformed."""
    UNREADABLE = "unreadable"
    """It is sealed, and the receiver cannot open it."""
    READER_FULL = "reader_full"
    """A subscription or an MQTT session had no room for it."""
    READER_GONE = "reader_gone"
    """Its MQTT client, shared subscription or listener is no longer at the receiver."""
    TOO_LATE = "too_late"
    """Its ``ttl_s`` has ended at the receiver, before a program began it."""

    NO_ANSWER = "no_answer"
    """All attempts are used up."""
    EXPIRED = "expired"
    """Its time to live has ended without an acknowledgement."""
    EXPIRED_WHILE_OFF = "expired_while_off"
    """Its time to live has ended while this node was off."""
    NOT_TAKEN = "not_taken"
    """The receiver got it, but no program there took it."""
    NO_ROOM = "no_room"
    """It had to make room in the outbox."""
    NO_READER = "no_reader"
    """No member is left that reads its topic."""
    READER_DENIED = "reader_denied"
    """The receiver lacks the right to read its topic."""
    MEMBER_GONE = "member_gone"
    """The receiver has left the realm, or was removed."""
    PASSED_ON = "passed_on"
    """Another member gets it instead."""
    LEFT_TO_REPAIR = "left_to_repair"
    """The receiver is absent, and its capture will fetch it from another."""
    DAMAGED = "damaged"
    """The outbox was damaged."""
    DROPPED = "dropped"
    """It was dropped on request."""
    NODE_STOPPED = "node_stopped"
    """This node has stopped, and its outbox was in memory."""
    UNKNOWN = "unknown"
    """The outcome is not known, or another release has named a code that this one lacks."""

    @classmethod
    def _missing_(cls, value: object) -> OutcomeCode:
        return cls.UNKNOWN


REJECTIONS: Final = (
    OutcomeCode.REJECTED,
    OutcomeCode.HANDLER_FAILED,
    OutcomeCode.KILLED_PROGRAM,
    OutcomeCode.SCRIPT_ENDED,
    OutcomeCode.SERVICE_ENDED,
    OutcomeCode.NO_CAPTURE,
    OutcomeCode.CAPTURE_FAILED,
    OutcomeCode.TAKEN_OVER,
    OutcomeCode.DENIED,
    OutcomeCode.TOO_LARGE,
    OutcomeCode.INVALID,
    OutcomeCode.UNREADABLE,
    OutcomeCode.READER_FULL,
    OutcomeCode.READER_GONE,
    OutcomeCode.TOO_LATE,
)
"""The codes that a receiver may answer. Each travels and is stored as its position, so add new ones at the end."""


class MessageOutcome(Struct, frozen=True, gc=False):
    """A code, and the reason in words."""

    code: OutcomeCode
    text: str = ""

    def at_sender(self) -> MessageOutcome:
        """Return a receiver's rejection as its sender shows it."""
        return MessageOutcome(self.code, f"rejected: {self.text}")


NO_OUTCOME: Final = MessageOutcome(OutcomeCode.PENDING)
SUCCESS: Final = MessageOutcome(OutcomeCode.HANDLED)
SCRIPT_ENDED: Final = MessageOutcome(OutcomeCode.SCRIPT_ENDED, "a script has ended without reading it")
SERVICE_ENDED: Final = MessageOutcome(
    OutcomeCode.SERVICE_ENDED,
    "its subscription has ended, and has not come back: start it, and run `dep2p outbox replay`",
)
AWAITS_RESTART: Final = MessageOutcome(
    OutcomeCode.AWAITS_RESTART,
    "the topic's only subscriber has just ended, and the message waits for it to start again",
)
TOO_LATE: Final = MessageOutcome(OutcomeCode.TOO_LATE, "its time to live ended before a program began it")
MEMBER_LEFT: Final = MessageOutcome(OutcomeCode.MEMBER_GONE, "the receiver has left the realm")


def handler_failure(text: str = "") -> MessageOutcome:
    """Return the rejection for a handler's error, whatever its words are."""
    return MessageOutcome(OutcomeCode.HANDLER_FAILED, text or "the handler failed")
