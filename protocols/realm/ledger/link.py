"""The state of one ledger stream at one of its ends. Pure."""

from dataclasses import dataclass, field

from dep2p.protocols.realm.ledger.entries import LedgerEntry
from dep2p.protocols.realm.ledger.epoch_keys import EpochKey
from dep2p.protocols.realm.ledger.excerpt import LeafWatch
from dep2p.protocols.realm.ledger.state import RealmLedger
from dep2p.protocols.realm.ledger.verdicts import UNDECIDED, LinkVerdict
from dep2p.types import PeerId


@dataclass(slots=True)
class LinkState:
    """What the two ends have told each other."""

    number: int
    peer: PeerId
    may_be_leaf: bool = False
    """Whether the peer's handshake has the mark of a leaf. Its first message decides: an admin keeps all entries."""
    is_leaf: bool = False
    is_dialed: bool = False
    watch: LeafWatch | None = None
    expected: tuple[str, ...] = ()
    """The subjects under which a join visits this link."""
    forwarded_at: float | None = None
    """When this node passed the peer's claim to an admin."""
    has_entries: dict[bytes, None] = field(default_factory=dict[bytes, None])
    """New entries that the peer has sent or announced, until this node has spread them."""
    forgotten: list[bytes] = field(default_factory=list[bytes])
    """The epochs that a restore took from this node, and that the leaf's answer has brought back."""
    owes_comparison: bool = False
    clock_offset_ms: int | None = None
    """How far the peer's clock is ahead of this node's; None until it has answered."""
    has_asked_clock: bool = False
    has_told_clock: bool = False
    sent_summary: bytes = b""
    peer_summary: bytes = b""
    asked_at: tuple[bytes, bytes] | None = None
    """Both summaries at the time of the open question for entries."""
    is_compared: bool = False
    active_at: float = 0.0
    trial: RealmLedger | None = None
    """The peer's entries while this node joins: they count only when its invitation is among them."""
    claim: LedgerEntry | None = None
    sent_claim: LedgerEntry | None = None
    proposed_name: str = ""
    sent_name: str = ""
    sent_want: tuple[bytes, ...] = ()
    awaits_keys: bool = False
    wanted_keys: tuple[bytes, ...] = ()
    offered_key: EpochKey | None = None
    """A key that came unasked, ahead of its epoch."""
    owes_keys: bool = False
    challenge_at: float = float("-inf")
    """The time from which this node may challenge the peer again."""
    peer_challenge_at: float = float("-inf")
    peer_nonce: bytes = b""
    asked_vouchers: tuple[int, ...] = ()
    """The links whose voucher for ``peer_nonce`` may still come."""
    verdict: LinkVerdict = UNDECIDED
    """This node's verdict on the peer."""
    peer_verdict: LinkVerdict = UNDECIDED
    """The peer's verdict on this node."""
