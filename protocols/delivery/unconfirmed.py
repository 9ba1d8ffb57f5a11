"""The question whether a reader has messages that their author has given up (docs/spec/delivery.md §5). Pure."""

from typing import Annotated, Final

from msgspec import Meta, Struct

from dep2p.protocols.delivery.records import GapCounts
from dep2p.protocols.delivery.wire import EPOCH_BYTES, NUMBER_MAX

ASKED_MAX: Final = 1_024
_Name = Annotated[bytes, Meta(max_length=EPOCH_BYTES)]


class SentPlace(Struct, array_like=True, frozen=True):
    """Where a message was sent. The reader knows it by its epoch from a link, and by its run from a parcel."""

    lane: Annotated[int, Meta(ge=0, le=255)]
    number: Annotated[int, Meta(ge=1, le=NUMBER_MAX)]
    epoch: _Name
    run: _Name
    gap_key: str | None = None
    """An author of release 0.6.0 sets it if its gaps leave the message out. The reader may then count it."""


class PlacesAsked(Struct, array_like=True, frozen=True):
    """The author's request."""

    places: Annotated[list[SentPlace], Meta(max_length=ASKED_MAX)]
    gaps: GapCounts = {}
    """As in a `RecordBatch`, when no message is there to carry them."""
    gaps_id: Annotated[int, Meta(ge=0, le=NUMBER_MAX)] = 0


class PlacesHandled(Struct, array_like=True, frozen=True):
    """The reader's answer."""

    indexes: Annotated[list[int], Meta(max_length=ASKED_MAX)]
    is_final: bool
    """False while one of those lanes has a link, whose handlers may still finish."""
    has_read_gaps: bool = False
    """Whether they have come before, and have left the buffers of their programs."""
    undecided: Annotated[list[int], Meta(max_length=ASKED_MAX)] = []
    """The indexes of those that an open link may still bring, or has brought without a result so far."""
