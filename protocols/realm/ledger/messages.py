"""The messages of a ledger stream (docs/spec/realm.md §11). Pure."""

from collections.abc import Iterable, Sequence
from typing import Final

from msgspec import Struct

from dep2p.base.text.member_names import NAME_LENGTH_MAX, is_member_name
from dep2p.errors import ProtocolError
from dep2p.protocols.realm.ledger.entries import (
    ID_BYTES,
    KEY_ID_BYTES,
    SIGNATURE_BYTES,
    FieldReader,
    LedgerEntry,
    key_bytes,
)
from dep2p.protocols.realm.ledger.epoch_keys import LEVEL_MAX, SECRET_BYTES, EpochKey
from dep2p.protocols.wire.cbor import encode_canonical
from dep2p.protocols.wire.frame import Frame, FrameType, encode_frame
from dep2p.types import PeerId, RealmId

LEDGER_PAYLOAD_BYTES_MAX: Final = 2_097_152
ENTRIES_PER_MESSAGE_MAX: Final = 256
KEYS_PER_MESSAGE_MAX: Final = 2_048
ANNOUNCED_MAX: Final = 16
WATCHED_MAX: Final = 8_192
"""Subjects, and entry ids, that one leaf may name."""
CHALLENGE_BYTES: Final = 16
WITHHELD: Final = bytes(ID_BYTES)
"""The summary for a peer that gets no entries."""

_CLAIM_BYTES_MAX: Final = 256
_BATCH_BYTES: Final = 262_144
_SUMMARY, _HAVE, _ENTRIES, _DONE, _CLAIM, _WANT_KEYS, _KEYS, _VERDICT = range(1, 9)
_CHALLENGE, _WANT_VOUCHER, _VOUCHER, _CLOCK, _NAME = range(9, 14)
_ANNOUNCE, _FETCH, _LEAF, _NEED, _PROOF, _EXCERPT, _ENROL = range(14, 21)


def ledger_protocol(realm_id: RealmId) -> str:
    """Return the protocol id of a realm's ledger streams."""
    return f"/dep2p/realm/ledger-{realm_id}/2.0.0"


class LedgerSummary(Struct, frozen=True):
    """The digest of the sender's entries."""

    digest: bytes


class LedgerHave(Struct, frozen=True):
    """The ids of the sender's entries: it asks for all others."""

    ids: tuple[bytes, ...]


class LedgerEntries(Struct, frozen=True):
    """Encoded entries, in the order of the sender's ledger."""

    entries: tuple[bytes, ...]


class LedgerDone(Struct, frozen=True):
    """The end of the answer to a `LedgerHave`."""


class LedgerClaim(Struct, frozen=True):
    """The sender's encoded claim on an invitation."""

    entry: bytes


class LedgerWantKeys(Struct, frozen=True):
    """The ids of all epoch keys that the sender lacks."""

    ids: tuple[bytes, ...]


class LedgerKeys(Struct, frozen=True):
    """Epoch keys, each at the receiver's level or below."""

    keys: tuple[EpochKey, ...]


class LedgerVerdict(Struct, frozen=True):
    """The reason why the sender does not admit the receiver; "" admits it. It holds until the next one."""

    refusal: str


class LedgerChallenge(Struct, frozen=True):
    """The sender was away: it asks the receiver to bring vouchers of other members."""

    nonce: bytes


class LedgerWantVoucher(Struct, frozen=True):
    """The sender was challenged, and asks for the receiver's voucher."""

    nonce: bytes


class LedgerVoucher(Struct, frozen=True):
    """The signed word of a member that the challenged peer is a member by its ledger."""

    nonce: bytes
    signer: PeerId
    signature: bytes


class LedgerClock(Struct, frozen=True):
    """The sender's wall clock in Unix milliseconds. ``wants_reply``: it asks for the receiver's."""

    now_ms: int
    wants_reply: bool


class LedgerName(Struct, frozen=True):
    """The name that the sender proposes for itself, in case its invite gives none."""

    name: str


class LedgerAnnounce(Struct, frozen=True):
    """The ids of large entries that the sender has just taken."""

    ids: tuple[bytes, ...]


class LedgerFetch(Struct, frozen=True):
    """The ids of entries that the sender asks for."""

    ids: tuple[bytes, ...]


class LedgerLeaf(Struct, frozen=True):
    """The first message of a node that holds only an excerpt."""


class LedgerNeed(Struct, frozen=True):
    """A leaf asks for the entries about these peers and names, now and when they change.

    ``is_whole``: it replaces all earlier requests, and has the id of the leaf's key and the ids of its entries.
    """

    number: int
    subjects: tuple[str, ...]
    is_whole: bool = False
    key_id: bytes = b""
    ids: tuple[bytes, ...] = ()


class LedgerProof(Struct, frozen=True):
    """The sender shows that it has the key that the leaf has named."""

    mac: bytes


class LedgerExcerpt(Struct, frozen=True):
    """Tells a leaf that its requests up to ``number`` are answered.

    ``has_epoch`` is false if the sender has no current epoch, or an older one than the leaf.
    """

    number: int
    has_epoch: bool


class LedgerEnrol(Struct, frozen=True):
    """The encoded claim of a leaf that is connected to the sender, and its proposed name, for an admin to redeem."""

    entry: bytes
    name: str


FleetMessage = LedgerAnnounce | LedgerFetch | LedgerLeaf | LedgerNeed | LedgerProof | LedgerExcerpt | LedgerEnrol
WitnessMessage = LedgerChallenge | LedgerWantVoucher | LedgerVoucher
LedgerMessage = (
    LedgerSummary
    | LedgerHave
    | LedgerEntries
    | LedgerDone
    | LedgerClaim
    | LedgerWantKeys
    | LedgerKeys
    | LedgerVerdict
    | LedgerClock
    | LedgerName
    | WitnessMessage
    | FleetMessage
)


def in_messages(entries: Iterable[LedgerEntry]) -> list[LedgerEntries]:
    """Cut entries into messages that keep the bounds."""
    batches: list[list[bytes]] = []
    size_bytes = 0
    for entry in entries:
        encoded = entry.encoded
        if not batches or len(batches[-1]) == ENTRIES_PER_MESSAGE_MAX or size_bytes + len(encoded) > _BATCH_BYTES:
            batches.append([])
            size_bytes = 0
        batches[-1].append(encoded)
        size_bytes += len(encoded)
    return [LedgerEntries(tuple(batch)) for batch in batches]


def encode_keys(keys: Iterable[EpochKey]) -> bytes:
    """Return rows of a level and a secret."""
    return b"".join(bytes([key.level]) + key.secret for key in keys)


def read_keys(read: FieldReader) -> tuple[EpochKey, ...]:
    """Take the result of `encode_keys`. Raises :class:`ProtocolError`."""
    rows = read.rows(1 + SECRET_BYTES, KEYS_PER_MESSAGE_MAX)
    if any(row[0] > LEVEL_MAX for row in rows):
        raise ProtocolError("an epoch key has an unknown level")
    return tuple(EpochKey(row[0], row[1:]) for row in rows)


def encode_ledger(message: LedgerMessage) -> bytes:
    """Return the frame of a message."""
    return encode_frame(FrameType.GOSSIP, encode_canonical(_items_of(message)))


def _items_of(message: LedgerMessage) -> Sequence[object]:
    match message:
        case LedgerSummary(digest):
            return [_SUMMARY, digest]
        case LedgerHave(ids):
            return [_HAVE, b"".join(ids)]
        case LedgerEntries(entries):
            return [_ENTRIES, *entries]
        case LedgerDone():
            return [_DONE]
        case LedgerClaim(entry):
            return [_CLAIM, entry]
        case LedgerWantKeys(ids):
            return [_WANT_KEYS, b"".join(ids)]
        case LedgerKeys(keys):
            return [_KEYS, encode_keys(keys)]
        case LedgerVerdict(refusal):
            return [_VERDICT, refusal]
        case LedgerChallenge(nonce) | LedgerWantVoucher(nonce):
            return [_CHALLENGE if isinstance(message, LedgerChallenge) else _WANT_VOUCHER, nonce]
        case LedgerVoucher(nonce, signer, signature):
            return [_VOUCHER, nonce, key_bytes(signer), signature]
        case LedgerClock(now_ms, wants_reply):
            return [_CLOCK, now_ms, int(wants_reply)]
        case LedgerName(name):
            return [_NAME, name]
        case _:
            return _fleet_items_of(message)


def _fleet_items_of(message: FleetMessage) -> Sequence[object]:
    match message:
        case LedgerAnnounce(ids) | LedgerFetch(ids):
            return [_ANNOUNCE if isinstance(message, LedgerAnnounce) else _FETCH, b"".join(ids)]
        case LedgerLeaf():
            return [_LEAF]
        case LedgerNeed(number, subjects, is_whole, key_id, ids):
            keys = b"".join(key_bytes(PeerId(each)) for each in subjects if not is_member_name(each))
            names = b"".join(each.encode().ljust(NAME_LENGTH_MAX) for each in subjects if is_member_name(each))
            return [_NEED, number, keys, names, int(is_whole), key_id, b"".join(ids)]
        case LedgerProof(mac):
            return [_PROOF, mac]
        case LedgerExcerpt(number, has_epoch):
            return [_EXCERPT, number, int(has_epoch)]
        case LedgerEnrol(entry, name):
            return [_ENROL, entry, name]


def decode_ledger(frame: Frame) -> LedgerMessage:
    """Read the message of a frame. Raises :class:`ProtocolError`."""
    if frame.type != FrameType.GOSSIP or frame.flags or frame.req_id:
        raise ProtocolError(f"a frame of type 0x{frame.type:02x} on a ledger stream, or with flags or a req_id")
    read = FieldReader(frame.payload, 1 + ENTRIES_PER_MESSAGE_MAX)
    kind = read.number(_SUMMARY, _ENROL)
    message = _read_message(kind, read) if kind <= _NAME else _read_fleet_message(kind, read)
    if len(read) or (isinstance(message, LedgerClaim | LedgerEnrol) and len(message.entry) > _CLAIM_BYTES_MAX):
        raise ProtocolError("a ledger message is too long")
    return message


def _read_message(kind: int, read: FieldReader) -> LedgerMessage:
    if kind == _SUMMARY:
        return LedgerSummary(read.data(ID_BYTES))
    if kind == _HAVE:
        return LedgerHave(read.rows(ID_BYTES))
    if kind == _ENTRIES:
        return LedgerEntries(tuple(read.data() for _ in range(len(read))))
    if kind == _DONE:
        return LedgerDone()
    if kind == _CLAIM:
        return LedgerClaim(read.data())
    if kind == _WANT_KEYS:
        return LedgerWantKeys(read.rows(KEY_ID_BYTES, KEYS_PER_MESSAGE_MAX))
    if kind == _KEYS:
        return LedgerKeys(read_keys(read))
    if kind == _VERDICT:
        return LedgerVerdict(read.text())
    if kind == _CLOCK:
        return LedgerClock(read.number(), read.number(0, 1) > 0)
    if kind == _NAME:
        return LedgerName(_checked_name(read.text()))
    nonce = read.data(CHALLENGE_BYTES)
    if kind == _VOUCHER:
        return LedgerVoucher(nonce, read.key(), read.data(SIGNATURE_BYTES))
    return LedgerChallenge(nonce) if kind == _CHALLENGE else LedgerWantVoucher(nonce)


def _read_fleet_message(kind: int, read: FieldReader) -> FleetMessage:
    if kind == _ANNOUNCE:
        return LedgerAnnounce(read.rows(ID_BYTES, ANNOUNCED_MAX))
    if kind == _FETCH:
        return LedgerFetch(read.rows(ID_BYTES, WATCHED_MAX))
    if kind == _LEAF:
        return LedgerLeaf()
    if kind == _NEED:
        number, keys = read.number(), read.by_key(0, WATCHED_MAX)
        names = [_checked_name(row.decode("latin-1").rstrip(" ")) for row in read.rows(NAME_LENGTH_MAX, WATCHED_MAX)]
        is_whole, key_id = read.number(0, 1) > 0, read.data(0, KEY_ID_BYTES)
        return LedgerNeed(number, (*keys, *names), is_whole, key_id, read.rows(ID_BYTES, WATCHED_MAX))
    if kind == _PROOF:
        return LedgerProof(read.data(SECRET_BYTES))
    if kind == _EXCERPT:
        return LedgerExcerpt(read.number(), read.number(0, 1) > 0)
    entry, name = read.data(), read.text()
    return LedgerEnrol(entry, name and _checked_name(name))


def _checked_name(name: str) -> str:
    if not is_member_name(name):
        raise ProtocolError("a name in a ledger message is malformed")
    return name
