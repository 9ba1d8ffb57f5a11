"""A change of the authority as one line of text, which the holders of its keys pass around and sign. Pure."""

import base64
import binascii
from dataclasses import dataclass, field
from typing import Final

from dep2p.errors import ProtocolError
from dep2p.identity import Identity
from dep2p.protocols.realm.ledger.entries import Charter, LedgerEntry, countersign, decode_entry
from dep2p.types import PeerId, RealmId

_PREFIX: Final = "dep2p-proposal-v2:"


@dataclass(frozen=True, slots=True)
class AuthorityProposal:
    """A realm's next authority, with the signatures so far. ``str()`` gives it as one line, which is not secret."""

    realm_id: RealmId
    keys: tuple[PeerId, ...]
    threshold: int
    certificate_life_s: float
    signed_by: tuple[PeerId, ...]
    encoded: bytes = field(repr=False)
    """The charter, as an entry of the ledger."""

    @classmethod
    def parse(cls, text: str) -> "AuthorityProposal":
        """Parse a proposal from its one-line form; whitespace is ignored. Raises ``ValueError``."""
        try:
            digits = "".join(text.split()).removeprefix(_PREFIX)
            raw = binascii.a2b_base64(digits, strict_mode=True, alphabet=binascii.URLSAFE_BASE64_ALPHABET)
            return proposal_of(RealmId(raw[:32].hex()), decode_entry(raw[32:]))
        except ValueError, ProtocolError:
            raise ValueError(
                f"this is not an intact proposal: copy the whole line that starts with {_PREFIX}"
            ) from None

    def signed(self, key: Identity) -> "AuthorityProposal":
        """Return the proposal with the signature of one more key. Raises ``ValueError`` above 16 signatures."""
        return proposal_of(self.realm_id, countersign(decode_entry(self.encoded), self.realm_id, [key]))

    def __str__(self) -> str:
        return _PREFIX + base64.urlsafe_b64encode(bytes.fromhex(self.realm_id) + self.encoded).decode("ascii")


def proposal_of(realm_id: RealmId, entry: LedgerEntry) -> AuthorityProposal:
    """Return the proposal of a charter. Raises ``ValueError`` for another entry, or a wrong signature."""
    charter = entry.content
    if not isinstance(charter, Charter) or not entry.has_valid_signatures(realm_id):
        raise ValueError("the entry is not a charter of this realm")
    life_s = charter.certificate_life_ms / 1000
    return AuthorityProposal(realm_id, charter.keys, charter.threshold, life_s, tuple(entry.signatures), entry.encoded)
