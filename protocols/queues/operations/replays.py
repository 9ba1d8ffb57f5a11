"""Requests with which a controller replays a dead letter in the shard that has its key now. Pure."""

from typing import Annotated, Final

from msgspec import Meta

from dep2p.protocols.queues.admin import AdminReply, ChannelRequest, DeadId, Done, Whole

PIECE_BYTES: Final = 24_576
"""The part of a body in one request. With the largest attributes, and in base64, it fits into an ADMIN frame."""


class StoredDeadLetter(AdminReply, frozen=True, kw_only=True):
    """A dead letter as it is stored, with its seal and its author's mark."""

    meta: bytes
    body: bytes


class ReadDeadLetter(ChannelRequest[StoredDeadLetter], frozen=True, kw_only=True, tag="read_dead"):
    """Read one dead letter."""

    dead_id: DeadId


class AdoptDeadLetter(ChannelRequest[Done], frozen=True, kw_only=True, tag="adopt_dead"):
    """Take a piece of another shard's dead letter. With the last piece, give the message to the channel."""

    meta: bytes
    size: Whole
    """Bytes of the whole body."""
    at: Whole
    piece: Annotated[bytes, Meta(max_length=PIECE_BYTES)]
