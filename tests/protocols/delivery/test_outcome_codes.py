"""Codes travel and are stored, and release 0.16.0 understands and is understood."""

from importlib import import_module

import pytest
from msgspec import msgpack

from dep2p.control.replies import DeliveryReceipt
from dep2p.errors import ProtocolError
from dep2p.protocols.delivery.outcome_codes import (
    REJECTIONS,
    SCRIPT_ENDED,
    SUCCESS,
    MessageOutcome,
    OutcomeCode,
    handler_failure,
)
from dep2p.protocols.delivery.outcome_words import code_of_words
from dep2p.protocols.delivery.outcomes import RunOutcomes, decode_outcomes
from dep2p.protocols.delivery.seats.parts import StoredOpenMessage
from dep2p.protocols.delivery.wire import Ack, decode_ack, encode_ack
from dep2p.protocols.wire.frame import FrameDecoder
from tests.simulation.previous_release import imported_release

QUOTE = handler_failure(f"no label: {SCRIPT_ENDED.text}")
PEER = "12D3KooWK99VoVxNE7XzyBwXEzW7xhK7Gpv85r9F3V3fyKSUKPH5"


def frame_of(data):
    return FrameDecoder(1 << 20).feed(data)[0]


def old(module):
    return import_module(f"{imported_release('9bbe842a7').__name__}.protocols.delivery.{module}")


@pytest.mark.parametrize("code", REJECTIONS)
def test_each_code_travels_whatever_its_words_are(code):
    rejection, outcomes = MessageOutcome(code, SCRIPT_ENDED.text), RunOutcomes()
    assert decode_ack(frame_of(encode_ack(Ack(rejected=[(1, rejection)])))).rejected == [(1, rejection)]
    for number, each in enumerate((SUCCESS, handler_failure(), rejection), 1):
        outcomes.add(b"run", number, each)
    for encoded in (outcomes.cursor(), outcomes.encode()):
        codes = [decode_outcomes(encoded).of(b"run", number).code for number in (1, 2, 3)]
        assert codes == [OutcomeCode.HANDLED, OutcomeCode.HANDLER_FAILED, code]


def test_an_unknown_code_is_a_plain_rejection_and_a_wrong_count_of_codes_is_refused():
    frame = frame_of(encode_ack(Ack(rejected=[(1, SCRIPT_ENDED)])))
    assert decode_ack(frame._replace(payload=frame.payload[:-1] + b"\xff")).rejected[0][1].code == "rejected"
    with pytest.raises(ProtocolError):
        decode_ack(frame._replace(payload=frame.payload + b"\0"))
    assert OutcomeCode("of_a_later_release") is OutcomeCode.UNKNOWN


def test_release_0_16_gets_its_words_and_is_misled_by_no_quote():
    reworded = [MessageOutcome(OutcomeCode(each), "other") for each in ("script_ended", "no_capture", "taken_over")]
    rejected = list(enumerate([*reworded, QUOTE], 1))
    outcomes = RunOutcomes()
    for number, each in rejected:
        outcomes.add(b"run", number, each)
    words = [old("states").SCRIPT_ENDED, old("records").NOT_CAPTURED, old("records").PASSED_ON, f"{QUOTE.text}."]
    assert old("wire").decode_ack(frame_of(encode_ack(Ack(rejected=rejected), 16))).rejected == [*enumerate(words, 1)]
    for encoded in (outcomes.cursor(), outcomes.encode()):
        read = msgpack.decode(encoded, type=old("outcomes").RunOutcomes)
        assert [read.of(b"run", number) for number in (1, 2, 3, 4)] == words


def test_the_words_of_release_0_16_become_codes():
    expected = {
        old("states").SCRIPT_ENDED: "script_ended",
        old("states").SERVICE_ENDED: "service_ended",
        old("records").NOT_CAPTURED: "no_capture",
        old("records").PASSED_ON: "taken_over",
        "it has 9 bytes. Raise [limits] message_bytes_max on the receiving member too": "too_large",
        f"{PEER} lacks the right publish:orders": "denied",
        QUOTE.text: "rejected",
    }
    rejected, outcomes = list(enumerate(expected, 1)), old("outcomes").RunOutcomes()
    ack = decode_ack(frame_of(old("wire").encode_ack(old("wire").Ack(rejected=rejected))))
    assert {each.text: each.code for _number, each in ack.rejected} == expected
    for number, text in rejected:
        outcomes.add(b"run", number, text)
        seated = msgpack.decode(msgpack.encode([0.0, [], text]), type=StoredOpenMessage).outcome
        assert seated == decode_outcomes(msgpack.encode(outcomes)).of(b"run", number) == ack.rejected[number - 1][1]


@pytest.mark.parametrize(
    ("state", "reason", "code"),
    [
        ("acknowledged", "", "handled"),
        ("sending", "", "pending"),
        ("sending", "the topic's only subscriber has just ended, and the message waits", "awaits_restart"),
        ("failed", f"{PEER}: rejected: {SCRIPT_ENDED.text}", "script_ended"),
        ("failed", f"rejected: {PEER} did not take the message: rejected: {SCRIPT_ENDED.text}", "rejected"),
        ("failed", f"{PEER} was removed from the realm", "member_gone"),
        ("expired", "it was not acknowledged within the age allowed", "expired"),
        ("failed", "for another cause", "unknown"),
    ],
)
def test_the_receipt_of_a_daemon_of_level_16_gets_a_code(state, reason, code):
    fields = {"id": "a:1", "peer": PEER, "state": state, "tries": 1, "reason": reason}
    assert msgpack.decode(msgpack.encode(fields), type=DeliveryReceipt).code == code_of_words(state, reason) == code
