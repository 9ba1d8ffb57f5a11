"""The decoder skips frames over its cap, within a budget."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dep2p import Identity
from dep2p.errors import ErrorCode, ProtocolError
from dep2p.gossipsub.params import GossipParams
from dep2p.node.pubsub.wire_formats import OversizedRpcs, PublicPubSub, PublicWire
from dep2p.protocols.queues.wire import frames as wire
from dep2p.protocols.wire.frame import (
    OVERSIZED,
    Frame,
    FrameDecoder,
    Skipping,
    encode_frame,
    encode_header,
    oversized_parts,
)

CAP = 6_000
STARTS = {1: 0, 2: 17, 3: 5_000}


@given(
    st.lists(
        st.tuples(st.sampled_from(list(STARTS)), st.sampled_from([0, 5, 4_097, CAP, CAP + 1, 40_000])), max_size=8
    ),
    st.lists(st.sampled_from([1, 11, 12, 13, 29, 4_096, 5_012, 50_000]), min_size=1),
)
def test_the_same_frames_come_out_however_the_bytes_are_split(shapes, steps):
    sent = [Frame(kind, 0, at, (bytes(range(251)) * 160)[:size]) for at, (kind, size) in enumerate(shapes)]
    data = b"".join(encode_frame(each.type, each.payload, req_id=each.req_id) for each in sent)
    asked, got = [], []
    decoder = FrameDecoder(CAP, skipping=Skipping(STARTS, lambda size: not asked.append(size)))
    position = 0
    for step in [*steps, len(data)]:
        got += decoder.feed(memoryview(data)[position : position + step])
        position += step
    assert asked == [size for _, size in shapes if size > CAP]
    for frame, found in zip(sent, got, strict=True):
        if len(frame.payload) <= CAP:
            assert found == frame
        else:
            assert found[:3] == (frame.type, OVERSIZED, frame.req_id)
            assert oversized_parts(found) == (len(frame.payload), frame.payload[: STARTS[frame.type]])


def test_a_skipped_frame_is_not_buffered():
    decoder = FrameDecoder(CAP, skipping=Skipping(STARTS, lambda _size: True))
    [frame] = decoder.feed(encode_header(2, 100 * 65_536) + bytes(65_536))
    assert len(oversized_parts(frame)[1]) == 17
    for _ in range(99):
        assert decoder.feed(bytes(65_536)) == [] and decoder.buffered_bytes == 0
    assert decoder.feed(encode_frame(1, b"next")) == [Frame(1, 0, 0, b"next")]


@pytest.mark.parametrize(("kind", "has_budget"), [(1, False), (4, True), (0x80, True)])
def test_any_other_frame_over_the_cap_is_a_violation(kind, has_budget):
    decoder = FrameDecoder(CAP, skipping=Skipping(STARTS, lambda _size: has_budget))
    assert decoder.feed(encode_header(kind, CAP + 1, req_id=7)) == []
    assert (decoder.error.code, decoder.error_req_id) == (ErrorCode.MESSAGE_TOO_LARGE, 7)


def test_the_public_wire_skips_nothing():
    public = PublicWire(Identity.generate(), PublicPubSub(), GossipParams())
    decoder = public.decoder(OversizedRpcs(lambda _size: True, lambda _start: None))
    decoder.feed(b"\x80\x80\x80\x01")  # 2 MiB
    assert decoder.error is not None


def test_a_deliver_that_is_too_large_before_its_last_message_is_a_violation():
    small, large = (wire.Delivered(1, seq, 1, 0, 0, b"", bytes(size)) for seq, size in ((1, 5), (2, 900)))
    whole, last = wire.decode_skipped_deliver(wire.deliver_payload([small, large])[:100])
    assert (whole, last.seq) == ([small], 2)
    with pytest.raises(ProtocolError, match="before its last message"):
        wire.decode_skipped_deliver(wire.deliver_payload([large, small])[:100])
