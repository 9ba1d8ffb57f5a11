"""A daemon's report of its own health, for `dep2p doctor` at a member (docs/spec/messaging.md §8). Pure."""

from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct

from dep2p.errors import ProtocolError

VITALS_NAME: Final = "$dep2p/vitals"
SEEN_NAME: Final = "$dep2p/seen"
"""The request that asks when a daemon received a message of a topic (§10)."""
PEERS_MAX: Final = 64
"""The most peer ids in one request."""
BYTES_MAX: Final = 16_384
_Text = Annotated[str, Meta(max_length=128)]
_Whole = Annotated[int, Meta(ge=0, lt=1 << 62)]


class DaemonVitals(Struct, frozen=True, kw_only=True):
    """The answer: a claim, without paths or error texts. Unknown fields are ignored, since its purpose is to find
    members of other versions."""

    version: _Text
    free_bytes: _Whole | None = None
    """Free space at the data directory; None when the system does not say."""
    descriptors: _Whole | None = None
    descriptors_max: _Whole | None = None
    store_works: bool = True
    epoch: _Whole | None = None
    ledger: _Text = ""
    """The digest of its ledger of this realm."""
    lacks: Annotated[tuple[_Text, ...], Meta(max_length=PEERS_MAX)] = ()
    """Requested peers that this daemon does not know."""


class MessageAge(Struct, frozen=True):
    """The answer to `SEEN_NAME`: a claim. Unknown fields are ignored."""

    age_s: Annotated[float, Meta(ge=0, le=86_400)] | None
    """None when the daemon does not remember the message."""


def decode_vitals(data: bytes) -> DaemonVitals:
    """Decode a member's answer. Raises :class:`ProtocolError`."""
    try:
        return msgspec.json.decode(data[:BYTES_MAX], type=DaemonVitals)
    except (msgspec.DecodeError, RecursionError, ValueError) as error:
        raise ProtocolError(f"the member's vitals are malformed: {error}") from None
