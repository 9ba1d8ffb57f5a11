"""What `test_fuzz_handshake.py` shares with other tests."""

import random

from dep2p.identity import Identity
from dep2p.protocols.realm.handshake import (
    HandshakeBytes,
    HandshakeChannel,
    HandshakeEffect,
    HandshakeInitiator,
    HandshakeResponder,
    ResponderKeys,
    SendBytes,
)
from dep2p.protocols.realm.keys import derive_keys

KEYS = derive_keys(bytes(range(32)))
A, B = Identity(bytes([1]) * 32), Identity(bytes([2]) * 32)

Side = HandshakeInitiator | HandshakeResponder


def feed(side: Side, data: bytes, step: int) -> list[HandshakeEffect]:
    effects: list[HandshakeEffect] = []
    for at in range(0, len(data), step):
        effects += side.handle(HandshakeBytes(data[at : at + step]), 0.0)
    return effects


def sent(effects: list[HandshakeEffect]) -> bytes:
    return b"".join(effect.data for effect in effects if isinstance(effect, SendBytes))


def handshake(rng: random.Random) -> tuple[HandshakeInitiator, HandshakeResponder]:
    seed = rng.getrandbits(32)
    i = HandshakeInitiator(
        KEYS,
        HandshakeChannel(A.peer_id, B.peer_id, bytes(32)),
        features=["zstd"],
        rng=random.Random(seed),
        now=0.0,
        timeout_s=5.0,
    )
    r = HandshakeResponder(
        ResponderKeys((KEYS,), derive_keys(b"\xdd" * 32)),
        HandshakeChannel(B.peer_id, A.peer_id, bytes(32)),
        features=["zstd"],
        rng=random.Random(~seed),
        now=0.0,
        timeout_s=5.0,
    )
    return i, r
