"""Hostile bytes to a yamux session: only ProtocolError comes out, all is bounded, and any split is the same."""

import random
from collections.abc import Callable, Iterator

import pytest

from dep2p.errors import StreamClosedError
from dep2p.host.yamux.frames import HEADER, WINDOW_INITIAL_BYTES
from tests.kinds.fuzz.fuzz_yamux_setup import Side

pytestmark = pytest.mark.fuzz

FuzzRounds = Callable[[], Iterator[random.Random]]


def frame(rng: random.Random) -> bytes:
    """One frame, mostly a plausible one."""
    kind = rng.choice((0, 0, 0, 1, 1, 2, 3)) if rng.random() < 0.98 else rng.randrange(256)
    flags = rng.choice((0, 0, 0, 1, 1, 2, 4, 8, 5)) if rng.random() < 0.95 else rng.randrange(65_536)
    stream_id = rng.randrange(1, 14) if rng.random() < 0.98 else rng.choice((0, 2**32 - 1, rng.randrange(2**32)))
    if kind in (2, 3) and rng.random() < 0.9:
        stream_id = 0
    length = rng.choice((0, 1, 5, 100, 1_000)) if rng.random() < 0.97 else rng.choice((WINDOW_INITIAL_BYTES, 2**32 - 1))
    version = 0 if rng.random() < 0.995 else rng.randrange(256)
    body = b""
    if kind == 0:
        body = rng.randbytes(length if length <= WINDOW_INITIAL_BYTES else 10)
    return HEADER.pack(version, kind, flags, stream_id, length) + body


def ones() -> Iterator[int]:
    while True:
        yield 1


def some(rng: random.Random) -> Iterator[int]:
    while True:
        yield rng.randrange(1, 400)


def test_a_session(fuzz_rounds: FuzzRounds) -> None:
    for rng in fuzz_rounds():
        is_initiator = rng.random() < 0.5
        wire = b"".join(frame(rng) for _ in range(rng.randrange(1, 30)))
        if rng.random() < 0.2:
            wire = wire[: rng.randrange(len(wire) + 1)] + rng.randbytes(20)
        whole, by_byte, split = Side(is_initiator), Side(is_initiator), Side(is_initiator)
        whole.attack(wire, iter([len(wire)]))
        split.attack(wire, some(rng))
        assert split.error == whole.error
        if len(wire) < WINDOW_INITIAL_BYTES // 2:  # above it, when credit is granted depends on the split
            by_byte.attack(wire, ones())
            outcome = whole.outcome()
            assert split.outcome() == outcome
            assert by_byte.outcome() == outcome
        for side in (whole, split, by_byte):
            side.check_bounds()
        whole.core.fail("over")
        assert not whole.core.streams
        for stream in whole.accepted:
            with pytest.raises(StreamClosedError):
                stream.enqueue(b"x") if stream.error is not None else stream.reset_state("x")
                stream.enqueue(b"x")
