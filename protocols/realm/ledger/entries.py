"""The entries of a ledger, their one encoding, and their signatures (docs/spec/realm.md §8). Pure.

Every Ed25519 key is a `PeerId` here, also that of an authority or an invite; on the wire it is 32 bytes.
"""

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Final

from msgspec import Struct

from dep2p.base.encoding.decoded import is_array
from dep2p.base.text.member_names import is_member_name
from dep2p.errors import ProtocolError
from dep2p.identity import Identity, peer_id_from_public_key, public_key_from_peer_id, verify
from dep2p.protocols.realm.keys import length_prefixed
from dep2p.protocols.realm.ledger.terms import USES_MAX
from dep2p.protocols.rights.right_set import RightSet
from dep2p.protocols.rights.roles import Role
from dep2p.protocols.wire.cbor import decode_bounded, encode_canonical
from dep2p.types import PeerId, RealmId

ENTRY_BYTES_MAX: Final = 2_000_000
ID_BYTES: Final = 32
KEY_BYTES: Final = 32
KEY_ID_BYTES: Final = 16
SIGNATURE_BYTES: Final = 64
ENVELOPE_BYTES: Final = 80
AUTHORITY_KEYS_MAX: Final = 16
REASON_BYTES_MAX: Final = 256
NEVER_MS: Final = 2**53 - 1
"""The largest integer in an entry. As an expiry time, it means never."""
CERTIFICATE_LIFE_MIN_MS: Final = 3_600_000
CERTIFICATE_LIFE_MAX_MS: Final = 366 * 86_400_000

_SIGN_PREFIX: Final = b"dep2p-ledger-entry-v2"
_ITEMS_MAX: Final = 64
_CHARTER, _CERTIFICATE, _REMOVAL, _INVITATION, _WITHDRAWAL, _CLAIM, _EPOCH, _ENVELOPES = range(1, 9)


class MemberGrant(Struct, frozen=True):
    """The name, role and rights that a certificate or an invitation gives."""

    name: str
    role: Role
    rights: RightSet


@dataclass(frozen=True, slots=True)
class Charter:
    """The authority of a governed realm. ``threshold`` of its ``keys`` sign the next charter."""

    number: int
    keys: tuple[PeerId, ...]
    threshold: int
    certificate_life_ms: int
    kept: tuple[bytes, ...] = ()
    """Ids of the entries of dropped keys that stay valid."""


@dataclass(frozen=True, slots=True)
class MemberCertificate:
    """The statement that a peer is a member. The one with the highest ``number`` counts."""

    peer: PeerId
    number: int
    grant: MemberGrant
    not_before_ms: int
    not_after_ms: int
    invite: PeerId | None = None
    """The key of the invitation that the member has used."""
    kept: tuple[bytes, ...] = ()
    """When the peer was an admin and is none now: ids of its entries that stay valid. In a change also the ids of the
    certificates that it replaces."""


REPLACED: Final = "replaced by a new installation"
"""The reason of the removal that an invite for a successor makes."""


class MemberRemoval(Struct, frozen=True):
    """The statement that a peer is no member, whatever certificate it has or gets."""

    peer: PeerId
    number: int
    """One more than the removals that its signer knew."""
    reason: str
    kept: tuple[bytes, ...] = ()
    """Ids of the peer's own entries that stay valid. Times would not do: a thief can write any time."""


class Invitation(Struct, frozen=True):
    """The public half of an invite: the holder of the private ``key`` may join."""

    key: PeerId
    grant: MemberGrant
    expires_ms: int
    uses: int
    is_bearer: bool


class InviteWithdrawal(Struct, frozen=True):
    """The end of an invitation."""

    key: PeerId


class InviteClaim(Struct, frozen=True):
    """The request of a peer to join, signed by the key of an invitation."""

    peer: PeerId


class RealmEpoch(Struct, frozen=True):
    """The statement that a new key is in use."""

    number: int
    key_id: bytes
    exclusions: bytes
    """`RealmLedger.exclusions` of its signer: the key is unknown to exactly these former members."""


@dataclass(frozen=True, slots=True)
class EpochEnvelopes:
    """The key of an epoch, sealed to each member. It also renews the certificates of these members."""

    epoch: bytes
    """The id of the epoch's entry."""
    not_after_ms: int
    sealed: Mapping[PeerId, bytes] = field(repr=False)


EntryContent = (
    Charter
    | MemberCertificate
    | MemberRemoval
    | Invitation
    | InviteWithdrawal
    | InviteClaim
    | RealmEpoch
    | EpochEnvelopes
)


@dataclass(frozen=True, slots=True)
class LedgerEntry:
    """A well-formed entry. Only `has_valid_signatures` says whether its signers have signed it."""

    id: bytes
    issued_ms: int
    content: EntryContent
    signer: PeerId
    """Empty for a charter, which has any number of signers."""
    signatures: Mapping[PeerId, bytes] = field(repr=False)
    body: bytes = field(repr=False)
    has_extensions: bool = False
    """Whether the body ends in optional fields of a later release. They are signed and forwarded, but not read."""

    @property
    def encoded(self) -> bytes:
        """The entry as it travels."""
        return _encode(self.body, self.signatures)

    @property
    def subject(self) -> PeerId | None:
        """The peer or the invite that the entry is about."""
        content = self.content
        if isinstance(content, MemberCertificate | MemberRemoval | InviteClaim):
            return content.peer
        return content.key if isinstance(content, Invitation | InviteWithdrawal) else None

    def has_valid_signatures(self, realm_id: RealmId) -> bool:
        """Whether each signer has signed this body for this realm."""
        signed = _signed_bytes(realm_id, self.body)
        return all(verify(key, signed, signature) for key, signature in self.signatures.items())


def sign_entry(content: EntryContent, issued_ms: int, realm_id: RealmId, signers: Sequence[Identity]) -> LedgerEntry:
    """Make an entry. Raises ``ValueError`` for content that other nodes would refuse."""
    kind, fields = _fields_of(content)
    return _signed(encode_canonical([kind, issued_ms, *fields]), {}, realm_id, signers)


def countersign(charter: LedgerEntry, realm_id: RealmId, signers: Sequence[Identity]) -> LedgerEntry:
    """Add signatures to a charter. Raises ``ValueError`` above 16 of them."""
    return _signed(charter.body, charter.signatures, realm_id, signers)


def decode_entry(encoded: bytes) -> LedgerEntry:
    """Read an entry; its signatures are not checked. Raises :class:`ProtocolError`."""
    if len(encoded) > ENTRY_BYTES_MAX:
        raise ProtocolError(f"a ledger entry of {len(encoded)} bytes: at most {ENTRY_BYTES_MAX} are allowed")
    outer = FieldReader(encoded)
    body = outer.data()
    signatures = outer.by_key(SIGNATURE_BYTES, AUTHORITY_KEYS_MAX)
    fields = FieldReader(body)
    kind, issued_ms = fields.number(), fields.number()
    content = _read_content(kind, fields)
    # A claim has none: its signer could fill the ledger with claims that differ only there.
    extensions = [] if isinstance(content, InviteClaim) else [fields.item() for _ in range(len(fields))]
    # This also refuses keys that are out of order or repeated.
    canonical = encode_canonical([kind, issued_ms, *_fields_of(content)[1], *extensions])
    if canonical != body or _encode(body, signatures) != encoded:
        raise ProtocolError("a ledger entry is not in canonical form")
    if isinstance(content, Charter):
        signer, named = PeerId(""), body
    elif len(signatures) == 1:
        (signer,) = signatures
        named = body + key_bytes(signer)
    else:
        raise ProtocolError("a ledger entry other than a charter has one signature")
    return LedgerEntry(hashlib.sha256(named).digest(), issued_ms, content, signer, signatures, body, bool(extensions))


def key_bytes(key: PeerId) -> bytes:
    """Return the 32 bytes of a key. Raises ``ValueError`` for a peer id of another type of key."""
    public = public_key_from_peer_id(key)
    if public is None:
        raise ValueError(f"{key[:80]!r} is not the id of an Ed25519 key: such an id starts with 12D3KooW")
    return public


def invite_id(key: PeerId) -> str:
    """Return the short id of an invite."""
    return key_bytes(key)[:6].hex()


class FieldReader:
    """Reads the items of a CBOR array in order. Each method raises :class:`ProtocolError`."""

    def __init__(self, encoded: bytes, items_max: int = _ITEMS_MAX) -> None:
        items = decode_bounded(encoded, "ledger data", depth_max=2, entries_max=items_max)
        if not is_array(items):
            raise ProtocolError("ledger data is not an array")
        self._items = items[::-1]

    def __len__(self) -> int:
        return len(self._items)

    def item(self) -> object:
        """Take the next item, of any type."""
        if not self._items:
            raise ProtocolError("ledger data lacks a field")
        return self._items.pop()

    def number(self, least: int = 0, most: int = NEVER_MS) -> int:
        """Take an integer within the bounds."""
        value = self.item()
        if type(value) is not int or not least <= value <= most:
            raise ProtocolError(f"a number is outside the range {least} to {most}")
        return value

    def data(self, *sizes: int) -> bytes:
        """Take a byte string, of one of these sizes if any is given."""
        value = self.item()
        if not isinstance(value, bytes) or (sizes and len(value) not in sizes):
            raise ProtocolError("a field of ledger data is not a byte string of the right size")
        return value

    def text(self) -> str:
        """Take a short text without control characters."""
        value = self.item()
        if not isinstance(value, str) or len(value.encode()) > REASON_BYTES_MAX:
            raise ProtocolError(f"a text has at most {REASON_BYTES_MAX} bytes")
        if any(each < " " or "\x7f" <= each <= "\x9f" for each in value):
            raise ProtocolError("a text must not have control characters")
        return value

    def key(self) -> PeerId:
        """Take an Ed25519 public key."""
        return peer_id_from_public_key(self.data(KEY_BYTES))

    def rows(self, row_bytes: int, rows_max: int = NEVER_MS) -> tuple[bytes, ...]:
        """Take a byte string of rows that have one size."""
        value = self.data()
        if len(value) % row_bytes or len(value) > row_bytes * rows_max:
            raise ProtocolError("a table of ledger data has a broken row, or too many")
        return tuple(value[at : at + row_bytes] for at in range(0, len(value), row_bytes))

    def by_key(self, value_bytes: int, rows_max: int = NEVER_MS) -> dict[PeerId, bytes]:
        """Take rows of a key and a value."""
        rows = self.rows(KEY_BYTES + value_bytes, rows_max)
        return {peer_id_from_public_key(row[:KEY_BYTES]): row[KEY_BYTES:] for row in rows}


def _signed(body: bytes, had: Mapping[PeerId, bytes], realm_id: RealmId, signers: Sequence[Identity]) -> LedgerEntry:
    added = {signer.peer_id: signer.sign(_signed_bytes(realm_id, body)) for signer in signers}
    try:
        return decode_entry(_encode(body, {**had, **added}))
    except ProtocolError as error:
        raise ValueError(str(error)) from None


def _signed_bytes(realm_id: RealmId, body: bytes) -> bytes:
    return _SIGN_PREFIX + length_prefixed(realm_id.encode("ascii")) + body


def _encode(body: bytes, signatures: Mapping[PeerId, bytes]) -> bytes:
    return encode_canonical([body, _keyed(signatures)])


def _keyed(values: Mapping[PeerId, bytes]) -> bytes:
    return _table([key_bytes(key) + value for key, value in values.items()])


def _table(rows: Sequence[bytes]) -> bytes:
    return b"".join(sorted(dict.fromkeys(rows)))


def _grant_fields(grant: MemberGrant) -> list[object]:
    return [grant.name, grant.role.value, grant.rights.to_wire()]


def _fields_of(content: EntryContent) -> tuple[int, list[object]]:
    match content:
        case Charter(number, keys, threshold, life_ms, kept):
            return _CHARTER, [number, _table([key_bytes(key) for key in keys]), threshold, life_ms, _table(kept)]
        case MemberCertificate(peer, number, grant, not_before_ms, not_after_ms, invite, kept):
            tail = [not_before_ms, not_after_ms, b"" if invite is None else key_bytes(invite), _table(kept)]
            return _CERTIFICATE, [key_bytes(peer), number, *_grant_fields(grant), *tail]
        case MemberRemoval(peer, number, reason, kept):
            return _REMOVAL, [key_bytes(peer), number, reason, _table(kept)]
        case Invitation(key, grant, expires_ms, uses, is_bearer):
            return _INVITATION, [key_bytes(key), *_grant_fields(grant), expires_ms, uses, int(is_bearer)]
        case InviteWithdrawal(key):
            return _WITHDRAWAL, [key_bytes(key)]
        case InviteClaim(peer):
            return _CLAIM, [key_bytes(peer)]
        case RealmEpoch(number, key_id, exclusions):
            return _EPOCH, [number, key_id, exclusions]
        case EpochEnvelopes(epoch, not_after_ms, sealed):
            return _ENVELOPES, [epoch, not_after_ms, _keyed(sealed)]


def _read_content(kind: int, read: FieldReader) -> EntryContent:
    if kind == _CHARTER:
        number, keys = read.number(), tuple(read.by_key(0, AUTHORITY_KEYS_MAX))
        threshold, life_ms = read.number(1, len(keys)), read.number(CERTIFICATE_LIFE_MIN_MS, CERTIFICATE_LIFE_MAX_MS)
        return Charter(number, keys, threshold, life_ms, read.rows(ID_BYTES))
    if kind == _CERTIFICATE:
        peer, number, grant = read.key(), read.number(1), _read_grant(read)
        not_before_ms, not_after_ms, key = read.number(), read.number(), read.data(0, KEY_BYTES)
        invite = peer_id_from_public_key(key) if key else None
        return MemberCertificate(peer, number, grant, not_before_ms, not_after_ms, invite, read.rows(ID_BYTES))
    if kind == _REMOVAL:
        return MemberRemoval(read.key(), read.number(1), read.text(), read.rows(ID_BYTES))
    if kind == _INVITATION:
        return Invitation(read.key(), _read_grant(read), read.number(), read.number(1, USES_MAX), read.number(0, 1) > 0)
    if kind == _WITHDRAWAL:
        return InviteWithdrawal(read.key())
    if kind == _CLAIM:
        return InviteClaim(read.key())
    if kind == _EPOCH:
        return RealmEpoch(read.number(1), read.data(KEY_ID_BYTES), read.data(ID_BYTES))
    if kind == _ENVELOPES:
        return EpochEnvelopes(read.data(ID_BYTES), read.number(), read.by_key(ENVELOPE_BYTES))
    raise ProtocolError(f"a ledger entry has the unknown kind {kind}")


def _read_grant(read: FieldReader) -> MemberGrant:
    name, role = read.text(), read.text()
    if (name and not is_member_name(name)) or role not in tuple(Role):
        raise ProtocolError("a ledger entry has a malformed name or an unknown role")
    return MemberGrant(name, Role(role), _shared(RightSet.from_wire(read.item())))


@lru_cache(64)
def _shared(rights: RightSet) -> RightSet:
    """Return one object for equal rights: most members have the same, and each object holds 2 KB."""
    return rights
