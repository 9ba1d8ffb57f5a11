"""Lets an author with many readers send each message only once (docs/spec/delivery.md §9). Pure.

The topic's mesh carries the parcels, and brings back each reader's cursor: its signed acknowledgement.
"""

from collections.abc import Sequence
from hashlib import sha256
from typing import Annotated, Final

from msgspec import Meta, Struct

from dep2p.protocols.delivery.parcels import SIGNATURE_BYTES, LaneReport, Parcel, ParcelAddress

MESH_ADDRESSES_MAX: Final = 4_096
MESH_ADDRESS_BYTES: Final = 24
"""An upper bound on the size of an encoded `MeshAddress`."""
HOPS_MAX: Final = 32
PARCEL_ID_BYTES: Final = 16
_EARLY_MAX: Final = 256

_Hops = Annotated[int, Meta(ge=0, le=HOPS_MAX)]


class MeshAddress(ParcelAddress, array_like=True, frozen=True):
    """A `ParcelAddress` with a 6-byte short id instead of the reader's peer id, to save space with many readers."""

    reader: Annotated[bytes, Meta(min_length=6, max_length=6)]


class MeshParcel(Parcel, array_like=True, omit_defaults=True, frozen=True):
    """A parcel for the mesh, which has shorter addresses and may have many more."""

    addresses: Annotated[Sequence[MeshAddress], Meta(min_length=1, max_length=MESH_ADDRESSES_MAX)]


class PassedParcel(Struct, array_like=True, frozen=True, tag=0):
    """The mesh message that carries a parcel from its author towards its readers."""

    hops: _Hops
    author: Annotated[bytes, Meta(min_length=38, max_length=38)]
    data: bytes
    """The author's signature, followed by the encoded `MeshParcel`."""

    @property
    def parcel_id(self) -> bytes:
        """The id by which a member remembers the parcel, once the signature is checked."""
        return sha256(self.author + self.data[:SIGNATURE_BYTES]).digest()[:PARCEL_ID_BYTES]


class ReturnedCursor(Struct, array_like=True, frozen=True, tag=1):
    """A reader's acknowledgement on its way to the author. Each member passes it to the peer from which it first got
    the parcel, so the paths form a tree."""

    hops: _Hops
    parcel_id: Annotated[bytes, Meta(max_length=PARCEL_ID_BYTES)]
    report: LaneReport


MeshMessage = PassedParcel | ReturnedCursor


class ParcelLine[T]:
    """A reader's buffer that puts the parcels from the mesh back into order, for one lane and one run of an author.

    Invariant: `take` returns a parcel only if every earlier message was returned before, or the author has signed that
    it will not send that message again. So a mesh that drops or reorders parcels can stall a reader, but cannot make
    the reader skip a message.
    """

    def __init__(self) -> None:
        self._passed = 0
        self._early: dict[int, tuple[int, T]] = {}
        """The buffered parcels, as first message number -> (last message number, parcel)."""

    def pass_until(self, settled: int) -> None:
        """Stop waiting for the messages up to ``settled``, which the author will not send again."""
        if settled > self._passed:
            self._passed = settled
            self._early = {first: each for first, each in self._early.items() if each[0] > settled}

    def put(self, first: int, count: int, parcel: T) -> None:
        """Buffer a parcel of ``count`` messages from the number ``first`` on, unless it is a duplicate or the buffer is
        full."""
        last = first + count - 1
        if last > self._passed and len(self._early) < _EARLY_MAX:
            self._early[first] = last, parcel

    def take(self) -> list[T]:
        """Remove and return, in order, the parcels before which no message is missing."""
        ready: list[T] = []
        for first in sorted(self._early):
            if first > self._passed + 1:
                break
            last, parcel = self._early.pop(first)
            self._passed = max(self._passed, last)
            ready.append(parcel)
        return ready

    def waiting(self) -> list[T]:
        """Return the buffered parcels."""
        return [parcel for _, parcel in self._early.values()]
