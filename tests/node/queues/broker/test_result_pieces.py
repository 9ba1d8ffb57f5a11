"""A broker joins only pieces that follow each other, so that no result is ever stored in part."""

import pytest

from dep2p.node.queues.broker.result_pieces import ResultPieces
from dep2p.protocols.queues.jobs import RESULT_BYTES_MAX, JobValue
from dep2p.protocols.queues.wire.frames import DeliveryResult, Settle, decode_settle, settle_payload


def joined(*pieces):
    """Return the value that pieces of (seq, offset, body) make after their way over the wire, or None."""
    kinds = [Settle.TOUCH] * (len(pieces) - 1) + [Settle.FINISH]
    sent = [
        DeliveryResult(kind, 1, seq, value=JobValue("text", body, offset))
        for kind, (seq, offset, body) in zip(kinds, pieces, strict=True)
    ]
    *first, last = arrived = decode_settle(settle_payload(0, sent))[1]
    assert arrived == sent
    kept = ResultPieces()
    for each in first:
        kept.add(each, each.value)
    return getattr(kept.whole(last, last.value), "value", None)


def test_a_result_may_begin_anew():
    assert joined((7, 0, b"old"), (7, 0, b"a"), (7, 1, b"bc"), (7, 3, b"d")) == JobValue("text", b"abcd")


@pytest.mark.parametrize(
    "pieces",
    [
        [(7, 1, b"b")],
        [(7, 0, b"a"), (7, 2, b"c")],
        [(7, 0, b"a"), (8, 1, b"b")],
        [(7, 0, b"a"), (8, 0, b"x"), (7, 1, b"b")],
        [(7, 0, bytes(2 * RESULT_BYTES_MAX)), (7, 2 * RESULT_BYTES_MAX, b"b")],
    ],
)
def test_a_gap_another_job_and_too_many_bytes_are_refused(pieces):
    assert joined(*pieces) is None
