"""The codec of outcomes. It alone reads a reason's words, which were all that releases up to 0.16.0 sent and stored.

The words here are those of 0.16.0. They must stay as they are when the text of an outcome changes. Pure.
"""

import re
from typing import Final

from dep2p.protocols.delivery.outcome_codes import REJECTIONS, MessageOutcome, OutcomeCode

_STEERING: Final = {
    OutcomeCode.SCRIPT_ENDED: "a script has ended without reading it",
    OutcomeCode.NO_CAPTURE: "no queue there captures the topic now",
    OutcomeCode.TAKEN_OVER: "another member has taken it over",
}
"""The rejections that a sender of 0.16.0 recognises by the end of their text."""
_OF_RECEIVER: Final = {
    **_STEERING,
    OutcomeCode.HANDLER_FAILED: "the handler failed",
    OutcomeCode.KILLED_PROGRAM: "it has killed its program again and again.*",
    OutcomeCode.SERVICE_ENDED: "its subscription has ended, and has not come back.*",
    OutcomeCode.TOO_LARGE: r".*\[limits\] message_bytes_max.*",
    OutcomeCode.DENIED: r"\S+ lacks the right .*",
    OutcomeCode.CAPTURE_FAILED: "(it was not captured:|the capturing queue missed it).*",
    OutcomeCode.INVALID: "a validator of the topic refused it",
    OutcomeCode.READER_FULL: "(plain publishes pushed it out|an MQTT session or a shared subscription there is full).*",
    OutcomeCode.READER_GONE: "(its MQTT client had moved|its shared subscription has ended|the member no longer has).*",
}
_OF_SENDER: Final = {
    OutcomeCode.AWAITS_RESTART: "the topic's only subscriber has just ended",
    OutcomeCode.AWAITS_CAPTURE: "its capture has ended:",
    OutcomeCode.AWAITS_WORKER: "its member was removed:",
    OutcomeCode.AWAITS_SUCCESSOR: "its member was replaced:",
    OutcomeCode.NO_ANSWER: "no acknowledgement:",
    OutcomeCode.EXPIRED_WHILE_OFF: "it was not acknowledged within the age allowed, which",
    OutcomeCode.EXPIRED: "it was not acknowledged within the age allowed",
    OutcomeCode.NOT_TAKEN: "the receiver got it, but no program|no program there accepted it",
    OutcomeCode.NO_ROOM: "it made room in a full outbox|it was not kept, because",
    OutcomeCode.NO_READER: "no member subscribes|some of its offline subscribers",
    OutcomeCode.READER_DENIED: r"\S+ lacks the right ",
    OutcomeCode.MEMBER_GONE: r"the receiver has left the realm|(this node|\S+) was removed from the realm",
    OutcomeCode.PASSED_ON: "another member has taken it over",
    OutcomeCode.LEFT_TO_REPAIR: "it is absent, and will fetch",
    OutcomeCode.DAMAGED: "the outbox was damaged",
    OutcomeCode.DROPPED: "dropped by request",
    OutcomeCode.NODE_STOPPED: "this node has stopped",
}


def code_of_words(state: str, reason: str) -> OutcomeCode:
    """Return the code of a message for which its sender has only a `DeliveryState` and a reason.

    >>> code_of_words("failed", "rejected: a script has ended without reading it").value
    'script_ended'
    >>> code_of_words("failed", "rejected: no label: a script has ended without reading it").value
    'rejected'
    """
    if state == "acknowledged":
        return OutcomeCode.HANDLED
    reason = re.sub(r"^(12D3Koo\w+: )+", "", reason)  # a receipt that follows other copies names their members
    if (words := reason.removeprefix("rejected: ")) != reason:
        found = (code for code, pattern in _OF_RECEIVER.items() if re.fullmatch(pattern, words, re.DOTALL))
        return next(found, OutcomeCode.REJECTED)
    otherwise = OutcomeCode.UNKNOWN if state in ("failed", "expired") else OutcomeCode.PENDING
    return next((code for code, pattern in _OF_SENDER.items() if re.match(pattern, reason)), otherwise)


def words_for_level_16(rejection: MessageOutcome) -> str:
    """Return the text by which a sender without codes understands a rejection, and mistakes it for no other."""
    is_misleading = rejection.text.endswith(tuple(_STEERING.values()))
    return _STEERING.get(rejection.code, rejection.text + "." * is_misleading)


def rejection_number(rejection: MessageOutcome) -> int:
    """Return the byte that stands for a rejection's code."""
    return REJECTIONS.index(rejection.code)


def decode_rejection(text: str, number: int | None) -> MessageOutcome:
    """Return a received or stored rejection. ``number`` is None if it has no code."""
    if number is None:
        return MessageOutcome(code_of_words("failed", f"rejected: {text}"), text)
    return MessageOutcome(REJECTIONS[number] if number < len(REJECTIONS) else OutcomeCode.REJECTED, text)
