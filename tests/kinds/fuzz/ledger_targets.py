"""Fuzz targets of a realm's handshake and ledger. The fuzzer holds signers' keys, to get behind the signatures."""

from contextlib import suppress
from functools import lru_cache
from random import Random

import cbor2

from dep2p.errors import ProtocolError
from dep2p.node.realm.ledger.report import ledger_problems, ledger_report
from dep2p.protocols.realm.handshake import PeerAuthenticated
from dep2p.protocols.realm.keys import length_prefixed
from dep2p.protocols.realm.ledger.admission import RealmAdmission
from dep2p.protocols.realm.ledger.effects import RealmTime, SendLedger
from dep2p.protocols.realm.ledger.entries import decode_entry
from dep2p.protocols.realm.ledger.messages import (
    LedgerChallenge,
    LedgerKeys,
    LedgerMessage,
    LedgerVoucher,
    LedgerWantVoucher,
    decode_ledger,
    encode_ledger,
)
from dep2p.protocols.realm.ledger.state import RealmLedger
from dep2p.protocols.wire.frame import FrameDecoder, encode_error
from tests.kinds.fuzz.engine import Target
from tests.kinds.fuzz.fuzz_handshake_setup import feed, handshake, sent
from tests.protocols.realm.ledger.vectors_setup import AUTHORITY, INVITE, KEY, NEXT, REALM, A, B, C, T, in_spec

_SPEC = in_spec()
_NAMES = "charter admin invitation claim certificate withdrawal removal successor epoch envelopes".split()
_ENTRIES = [decode_entry(_SPEC[name]) for name in _NAMES]
_SIGNERS = (A, AUTHORITY, INVITE, NEXT, B, C)
_VECTORS = b"".join(value for name, value in _SPEC.items() if name.isupper())
_WITNESSES: tuple[LedgerMessage, ...] = (
    LedgerChallenge(bytes(16)),
    LedgerWantVoucher(bytes(16)),
    LedgerVoucher(bytes(16), B.peer_id, bytes(64)),
)
_FRAMES = _VECTORS + b"".join(map(encode_ledger, _WITNESSES))
_TIME, _LATER = RealmTime(0.0, T), RealmTime(10.0, T + 10_000)


def _node(entries: int) -> RealmAdmission:
    core = RealmAdmission(A, REALM.keys, REALM.charter_id, Random(0))
    core.restore(_ENTRIES[:entries], [KEY], _TIME)
    return core


def _entry(data: bytes) -> None:
    """A byte for the signer, a byte for the entries that the node has, and a body."""
    with suppress(ProtocolError):
        assert decode_entry(data).encoded == data
    if len(data) < 2:
        return
    signer, body = _SIGNERS[data[0] % len(_SIGNERS)], data[2:]
    try:  # most bodies end here, before the cost of a signature
        decode_entry(cbor2.dumps([body, signer.public_key + bytes(64)]))
    except ProtocolError:
        return
    signature = signer.sign(b"dep2p-ledger-entry-v2" + length_prefixed(REALM.realm_id.encode()) + body)
    entry = decode_entry(cbor2.dumps([body, signer.public_key + signature]))
    core = _node(1 + data[1] % len(_ENTRIES))
    assert core.ledger.add(entry, T) != "added" or signer not in (B, C)
    core.signed(_TIME)
    ledger_report(core, "team", {}, T)
    ledger_problems(core, B.peer_id, T)
    again = RealmLedger(REALM.realm_id, REALM.charter_id)
    again.restore(core.ledger.entries.values())
    assert again.summary == core.ledger.summary


def _stream(data: bytes) -> None:
    """The same bytes from a member, a removed one, and a peer with the secret alone."""
    messages: list[LedgerMessage] = []
    with suppress(ProtocolError):
        for frame in FrameDecoder(8_192).feed(data):
            messages.append(decode_ledger(frame))
    _take(tuple(messages))


@lru_cache(4_096)
def _take(messages: tuple[LedgerMessage, ...]) -> None:
    """Most changed inputs break at some frame, and repeat the messages before it."""
    core = _node(len(_ENTRIES))
    for link, peer in enumerate((B, C, NEXT)):
        effects = core.opened(link, peer.peer_id, _TIME)
        for message in messages:
            effects += core.received(link, message, _LATER)
            core.check_invariants()
            assert peer is B or not core.admits(link)
        for reply in (each.message for each in effects if isinstance(each, SendLedger) and each.link == link):
            encode_ledger(reply)
            assert not isinstance(reply, LedgerKeys) or (peer is B and all(key.level == 1 for key in reply.keys))


def _true_handshake() -> list[bytes]:
    initiator, responder = handshake(Random(0))
    messages = [sent(initiator.start())]
    for side in (responder, initiator, responder):
        messages.append(sent(feed(side, messages[-1], 4_096)))
    return messages


_HANDSHAKE = _true_handshake()
assert all(_HANDSHAKE), "the true handshake must succeed, or its proofs are not those that the target looks for"


def _handshake(data: bytes) -> None:
    """A byte for the side and the split, then all that the peer sends. Only the one true proof passes."""
    if not data:
        return
    initiator, responder = handshake(Random(0))
    initiator.start()
    side, proof = (initiator, _HANDSHAKE[1][-32:]) if data[0] % 2 else (responder, _HANDSHAKE[2][-32:])
    effects = feed(side, data[1:], 1 + data[0])
    assert proof in data or not any(isinstance(each, PeerAuthenticated) for each in effects)


LEDGER_TARGETS = {
    "realm-handshake": Target(
        _handshake,
        [
            b"\xfe" + _HANDSHAKE[0] + _HANDSHAKE[2],
            b"\xff" + _HANDSHAKE[1] + _HANDSHAKE[3],
            b"\xff" + encode_error(1, "why"),
        ],
        ["protocols/realm/handshake.py"],
    ),
    "ledger-entries": Target(
        _entry,
        [bytes([signer, at]) + entry.body for at, entry in enumerate(_ENTRIES[1:]) for signer in range(3)]
        + [_SPEC["certificate"]],
        ["protocols/realm/ledger/entries.py", "protocols/realm/ledger/state.py"],
    ),
    "ledger-streams": Target(
        _stream,
        [_FRAMES, _FRAMES.replace(_SPEC["DONE"], b""), _SPEC["SUMMARY"][:-1] + b"\0" + _FRAMES],
        ["protocols/realm/ledger/messages.py", "protocols/realm/ledger/admission.py"],
    ),
}
