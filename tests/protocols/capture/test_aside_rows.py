from dataclasses import astuple

import pytest
from msgspec import msgpack

from dep2p.errors import ProtocolError
from dep2p.protocols.capture import aside
from dep2p.protocols.capture.aside import AsideRow, AsideRows, Standing, decode_chunk, decode_keys, encode_keys
from dep2p.protocols.capture.log_index import key_of


def rows_of(count, topics=16, error=lambda _number: "KeyError"):
    rows = AsideRows()
    for number in range(count):
        stream, topic = bytes([number % 4]) * 16, f"sensors.s{number % topics}"
        rows.add(AsideRow(stream, 2**60 + number, topic, "topic", Standing(number % 4), error(number), number % 3))
    return rows


def test_rows_survive_their_encoding_and_a_change_encodes_only_its_chunk():
    rows = rows_of(9_000)
    before = rows.encoded()
    assert [astuple(row)[:7] for chunk in before for row in decode_chunk(chunk)] == [astuple(row)[:7] for row in rows]
    rows.remove(next(iter(rows)))
    assert [old is new for old, new in zip(before, rows.encoded(), strict=True)] == [False, True, True]


@pytest.mark.parametrize(("count", "topics"), [(20_000, 16), (8_000, 8_000)])
def test_the_estimate_of_the_size_holds_although_each_error_is_another(count, topics):
    rows = rows_of(count, topics, lambda number: f"{number:0200}")
    assert sum(map(len, rows.encoded())) < 1.3 * rows.size_bytes
    assert decode_chunk(rows.encoded()[0])[-1].error == aside.UNKNOWN_ERROR
    for row in list(rows):
        rows.remove(row)
    assert (rows.size_bytes, rows.encoded()) == (0, [])


@pytest.mark.parametrize("steps", [[-1], [1, 2], ["x"]])
def test_a_malformed_chunk_is_refused(steps):
    with pytest.raises(ProtocolError):
        decode_chunk(msgpack.encode([[b"s"], [""], [[0, 0, "", 3]], [0], [0], [0], steps]))


def test_the_keys_of_all_rows_fit_into_a_message():
    keys = {key_of(bytes([number % 16]) * 16, 2**60 + 3 * number) for number in range(100_000)}
    assert len(encoded := encode_keys(keys)) < 110_000 and decode_keys(encoded) == keys
