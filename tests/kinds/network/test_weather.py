"""The patterns of loss, and the answers to packets that are too large."""

import random
import struct
from itertools import groupby

import pytest

from bench.network.weather import Losses, is_too_large, too_large_answer

ETHERNET = b"TOMACtFRMACf"
IP4 = bytes.fromhex("450005780000400040110000") + b"\xc0\0\2\1" + b"\xc0\0\2\2" + bytes(1_380)
IP6 = bytes.fromhex("60000000055011 40".replace(" ", "")) + b"a" * 16 + b"b" * 16 + bytes(1_360)


def folded(data: bytes) -> int:
    """The sum that the checksum rounds off to 0xFFFF."""
    total: int = sum(word for (word,) in struct.iter_unpack("!H", data + b"\0" * (len(data) % 2)))
    while total >> 16:
        total = (total & 0xFFFF) + (total >> 16)
    return total


@pytest.mark.parametrize(("loss", "burst"), [(0.05, 1.0), (0.05, 8.0), (0.3, 3.0)])
def test_bursts_keep_the_share_of_lost_frames(loss: float, burst: float) -> None:
    losses = Losses(random.Random(1).random)
    lost = [losses.is_lost(loss, burst) for _ in range(200_000)]
    assert sum(lost) / len(lost) == pytest.approx(loss, rel=0.05)
    runs = [sum(1 for _ in run) for is_lost, run in groupby(lost) if is_lost]
    assert sum(runs) / len(runs) == pytest.approx(burst if burst > 1 else 1 / (1 - loss), rel=0.05)


def test_all_or_nothing_is_lost_at_the_ends_of_the_scale() -> None:
    losses = Losses(random.Random(1).random)
    assert all(losses.is_lost(1.0, 5.0) for _ in range(100))
    assert not any(losses.is_lost(0.0, 5.0) for _ in range(100))


def test_a_packet_is_measured_without_its_ethernet_header() -> None:
    frame = ETHERNET + b"\x08\0" + IP4
    assert not is_too_large(frame, 1_400)
    assert is_too_large(frame, 1_399)
    assert not is_too_large(ETHERNET + b"\x08\x06" + IP4, 1_280)  # not IP


def test_the_answer_to_a_large_packet_of_ipv4_names_the_size() -> None:
    answer = too_large_answer(ETHERNET + b"\x08\0" + IP4, 1_280)
    assert answer is not None
    assert answer[:14] == b"FRMACfTOMACt\x08\0"
    header, body = answer[14:34], answer[34:]
    assert header[12:20] == b"\xc0\0\2\2\xc0\0\2\1"
    assert int.from_bytes(header[2:4], "big") == len(header) + len(body)
    assert folded(header) == folded(body) == 0xFFFF
    assert body[:2] == b"\3\4"
    assert int.from_bytes(body[6:8], "big") == 1_280
    assert body[8:] == IP4[:28]


def test_the_answer_to_a_large_packet_of_ipv6_names_the_size() -> None:
    answer = too_large_answer(ETHERNET + b"\x86\xdd" + IP6, 1_280)
    assert answer is not None
    header, body = answer[14:54], answer[54:]
    assert header[8:40] == b"b" * 16 + b"a" * 16
    assert int.from_bytes(header[4:6], "big") == len(body)
    assert len(header) + len(body) <= 1_280
    assert folded(header[8:40] + struct.pack("!II", len(body), 58) + body) == 0xFFFF
    assert body[:2] == b"\2\0"
    assert int.from_bytes(body[4:8], "big") == 1_280
    assert IP6.startswith(body[8:])


def test_a_packet_that_may_be_fragmented_and_an_error_have_no_answer() -> None:
    assert too_large_answer(ETHERNET + b"\x08\0" + IP4[:6] + b"\0" + IP4[7:], 1_280) is None
    assert too_large_answer(ETHERNET + b"\x86\xdd" + IP6[:6] + b"\x3a" + IP6[7:], 1_280) is None
