"""Frames and parcels say which records have the default time to live."""

import pytest
from msgspec import msgpack

from dep2p.errors import ProtocolError
from dep2p.protocols.delivery.parcels import Parcel, ParcelAddress, decoded
from dep2p.protocols.delivery.records import RecordBatch, TopicRecord, decode_records, encode_records
from dep2p.protocols.wire.frame import Frame, FrameType

RECORDS = [TopicRecord("a", bytes(8), b"", b"", run=b"run")] * 3
DAYS_30 = 30 * 86_400


def received(left_s, flags):
    batch = RecordBatch(bytes(64), RECORDS, left_s=left_s, has_default_ttl=flags)
    _header, payload = encode_records([1, 2, 3], batch, None)
    return decode_records(Frame(FrameType.ACK_REQUESTS, 0, 1, payload), None)[1].has_default_ttl


@pytest.mark.parametrize("flags", [[True] * 3, [False] * 3, [False, True, False]])
def test_the_flags_hold_whatever_time_is_left(flags):
    assert received([DAYS_30, 60, 60], flags) == flags


def test_without_flags_no_message_has_the_default():
    assert received([DAYS_30] * 3, []) == [False] * 3
    assert received([], []) == [False] * 3


def test_flags_that_do_not_match_the_records_are_refused():
    with pytest.raises(ProtocolError, match="do not match"):
        received([60] * 3, [True, False])
    parcel = [[ParcelAddress(bytes(38), 3, 1, 0)], RECORDS, [0] * 3, [60] * 3, {}, 0]
    assert decoded(msgpack.encode(parcel), Parcel).has_default_ttl == []
    with pytest.raises(ProtocolError, match="do not match"):
        decoded(msgpack.encode([*parcel, [True, False]]), Parcel)
