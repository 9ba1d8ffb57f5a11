"""What one end of a ledger link has decided about the other. Pure."""

from typing import Final, Literal

from msgspec import Struct

from dep2p.protocols.realm.ledger.messages import LedgerVerdict


class LinkVerdict(Struct, frozen=True):
    """`UNDECIDED`, `ADMITTED`, or a result of `refused`."""

    kind: Literal["undecided", "admitted", "refused"]
    reason: str = ""

    @property
    def is_refusal(self) -> bool:
        """Whether the peer is refused. Only then is there a reason."""
        return self.kind == "refused"


UNDECIDED: Final = LinkVerdict("undecided")
ADMITTED: Final = LinkVerdict("admitted")


def refused(reason: str) -> LinkVerdict:
    """Return a refusal. The users of both nodes read its reason, in which "it" is the refused peer."""
    assert reason, "on the wire, an empty reason admits"
    return LinkVerdict("refused", reason)


def verdict_from_wire(message: LedgerVerdict) -> LinkVerdict:
    """Return the verdict that a peer has sent."""
    return refused(message.refusal) if message.refusal else ADMITTED


def verdict_to_wire(verdict: LinkVerdict) -> LedgerVerdict:
    """Return the message that tells a peer its verdict."""
    assert verdict != UNDECIDED, "on the wire, an empty reason admits"
    return LedgerVerdict(verdict.reason)
