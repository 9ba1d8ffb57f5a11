"""The templates give what the general codec gives."""

from hypothesis import given
from hypothesis import strategies as st

from dep2p.errors import ProtocolError
from dep2p.gossipsub.chained_headers import _HOLE, chained_headers, decoded_chained_headers, origin_in
from dep2p.gossipsub.headers import (
    OwnHeader,
    _decode,
    decoded_headers,
    message_headers,
    published_us_of,
    stamped_headers,
)

NUMBERS = st.integers(2**32 - 1, 2**63 - 1) | st.just(int.from_bytes(_HOLE))
DECOYS = st.sampled_from([b"", _HOLE, b"\x10\x1b" + b"1" * 8, b"\x10\x1b"])


def outcome(decode, encoded):
    try:
        headers = decode(encoded)
    except ProtocolError:
        return None
    return dict(headers), headers.own, headers.encoded


@given(st.tuples(NUMBERS, st.integers(65_535, 2**32 - 1), NUMBERS).map(list), NUMBERS, DECOYS, st.data())
def test_both_codecs_agree_also_on_damaged_headers(previous, at_us, decoy, data):
    indexes = data.draw(st.binary(min_size=8, max_size=8) | st.just(_HOLE))
    made = chained_headers(message_headers({"unit": "K"}, {13: decoy}), b"member", previous, indexes, at_us)
    assert made == message_headers({"unit": "K"}, {7: indexes, 8: b"member", 9: previous, 13: decoy, 16: at_us})
    if data.draw(st.booleans(), label="as 0.5.0 has stored it"):
        made = message_headers(made, {key: value for key, value in made.own.items() if key != 7})
    assert outcome(decoded_chained_headers, made.encoded) == (dict(made), made.own, made.encoded)
    assert origin_in(made.encoded) == (published_us_of(made), made.own.get(OwnHeader.MQTT_CLIENT))
    damaged = bytearray(made.encoded)
    damaged[data.draw(st.integers(0, len(damaged) - 1))] = data.draw(st.integers(0, 255))
    assert outcome(decoded_chained_headers, bytes(damaged)) == outcome(decoded_headers, bytes(damaged))


@given(
    st.integers(1, 2**63 - 1), st.sampled_from([None, {"unit": "C"}]), st.sampled_from([{}, {OwnHeader.EXPIRY_MS: 5}])
)
def test_a_stamp_is_added_as_the_general_codec_adds_it(stamp, app, own):
    made, general = (
        stamped_headers(message_headers(app), own, stamp),
        message_headers(app, own | {OwnHeader.RETAIN: stamp}),
    )
    assert (dict(made), made.own, made.encoded) == (dict(general), general.own, general.encoded)


@given(st.integers(1, 2**63 - 1), st.sampled_from([0, 1, 22, 23]), st.sampled_from([{}, {9: 1}, {11: 5}]), st.data())
def test_stamped_headers_are_decoded_as_the_general_codec_does(stamp, count, own, data):
    made = stamped_headers(message_headers({f"h{each}": each for each in range(count)}), own, stamp)
    damaged = bytearray(made.encoded)
    damaged[data.draw(st.integers(0, len(damaged) - 1))] = data.draw(st.integers(0, 255))
    assert dict(decoded_headers(made.encoded)) == dict(made) and len(made) == count
    for encoded in (made.encoded, bytes(damaged), made.encoded[:-1], made.encoded + b"\0"):
        assert outcome(decoded_headers, encoded) == outcome(_decode, encoded)
