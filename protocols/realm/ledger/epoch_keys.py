"""The keys of an epoch, and the envelopes that carry them (docs/spec/realm.md §10).

The secrets of an epoch form a chain: admin, member, reader, base. Each is a hash of the one before, so a member gets
one secret and derives those below it. Pure, except that HPKE takes its ephemeral key from the system.
"""

from dataclasses import dataclass, field
from typing import Final

import nacl.bindings
import nacl.exceptions
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import hpke
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey

from dep2p.identity import Identity
from dep2p.protocols.realm.keys import keyed_mac, length_prefixed
from dep2p.protocols.realm.ledger.entries import KEY_ID_BYTES, key_bytes
from dep2p.protocols.rights.roles import Role
from dep2p.types import PeerId, RealmId

SECRET_BYTES: Final = 32
LEVEL_MAX: Final = 3

_SUITE: Final = hpke.Suite(hpke.KEM.X25519, hpke.KDF.HKDF_SHA256, hpke.AEAD.CHACHA20_POLY1305)


def level_of(role: Role) -> int:
    """Return the highest secret that a role gets: 3 admin, 2 member, 1 reader, 0 relay and queue host."""
    return len(role.audiences)


@dataclass(frozen=True, slots=True)
class ContentKey:
    """The 32-byte key that seals content for one audience in one epoch. ``id`` names the epoch's key in 16 bytes."""

    id: bytes
    audience: Role
    secret: bytes = field(repr=False)


@dataclass(frozen=True, slots=True)
class EpochKey:
    """One secret of an epoch's chain."""

    level: int
    secret: bytes = field(repr=False)

    @classmethod
    def first(cls, psk: bytes) -> "EpochKey":
        """Return the key of epoch 0, which an open realm uses until it has a ledger."""
        return cls(LEVEL_MAX, keyed_mac(psk, b"dep2p-epoch-first-v2"))

    def at(self, level: int) -> "EpochKey":
        """Return the secret of that level, or this one when its own level is lower."""
        key = self
        while key.level > level:
            key = EpochKey(key.level - 1, keyed_mac(key.secret, b"dep2p-epoch-down-v2"))
        return key

    @property
    def id(self) -> bytes:
        """The name of the whole chain. A signed epoch holds it, so a key needs no trust in the member that sends it."""
        return keyed_mac(self.at(0).secret, b"dep2p-epoch-id-v2")[:KEY_ID_BYTES]

    @property
    def member_key(self) -> bytes:
        """The key of the MACs of member records."""
        return keyed_mac(self.at(0).secret, b"dep2p-epoch-record-v2")

    def content_key(self, audience: Role) -> ContentKey | None:
        """Return the key of an audience; None for one above this secret, and for a role that is no audience."""
        level = level_of(audience)
        if not 0 < level <= self.level:
            return None
        return ContentKey(self.id, audience, keyed_mac(self.at(level).secret, b"dep2p-epoch-content-v2"))


def seal_key(key: EpochKey, realm_id: RealmId, epoch: bytes, peer: PeerId) -> bytes | None:
    """Seal a secret to a member's identity (RFC 9180, base mode); None when its id is no point of the curve."""
    try:
        public = nacl.bindings.crypto_sign_ed25519_pk_to_curve25519(key_bytes(peer))
    except nacl.exceptions.RuntimeError:
        return None
    return _SUITE.encrypt(key.secret, X25519PublicKey.from_public_bytes(public), _info(realm_id, epoch, peer))


def open_key(envelope: bytes, realm_id: RealmId, epoch: bytes, key_id: bytes, identity: Identity) -> EpochKey | None:
    """Open an envelope; None unless it is for this identity and epoch, and holds a secret of the key ``key_id``."""
    scalar = nacl.bindings.crypto_sign_ed25519_sk_to_curve25519(identity.private_seed + identity.public_key)
    info = _info(realm_id, epoch, identity.peer_id)
    try:
        secret = _SUITE.decrypt(envelope, X25519PrivateKey.from_private_bytes(scalar), info)
    except InvalidTag, ValueError:
        return None
    candidates = (EpochKey(level, secret) for level in range(LEVEL_MAX + 1))
    return next((key for key in candidates if key.id == key_id), None)


def _info(realm_id: RealmId, epoch: bytes, peer: PeerId) -> bytes:
    return b"dep2p-epoch-envelope-v2" + length_prefixed(realm_id.encode("ascii")) + epoch + key_bytes(peer)
