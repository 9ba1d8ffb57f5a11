"""Encodes a lane's messages as frames, with one signature for each frame of publishes."""

import logging
from collections.abc import Iterator
from itertools import groupby
from typing import Final

import trio
from msgspec import structs

from dep2p.base.limits import delivery_age_s
from dep2p.base.system.clocks import boot_s
from dep2p.host.interface import Connection
from dep2p.node.delivery.base.signatures import sign_records
from dep2p.node.delivery.context import DeliveryContext
from dep2p.node.delivery.receipts import Receipt, seconds_left
from dep2p.protocols.delivery.lanes import HELD_JOB_LANES, PARCEL_LANES, TOPIC_LANES
from dep2p.protocols.delivery.parcels import forwarding_frame
from dep2p.protocols.delivery.records import RECORDS_MAX, RecordBatch, decode_topic_record, encode_records
from dep2p.protocols.delivery.wire import encode_batch, fits_batch
from dep2p.protocols.timing.peer_clock import PeerClock
from dep2p.protocols.wire.compression import Compression
from dep2p.protocols.wire.frame import HEADER, HEADERS, VERSION, FrameType
from dep2p.protocols.wire.payload import compressed_body
from dep2p.types import peer_id_bytes

_logger = logging.getLogger("dep2p.delivery")

_ACK_REQUEST: Final = int(FrameType.ACK_REQUEST)
_DIRECT_ITEMS: Final = 64
_SMALL_BYTES: Final = 4_096
"""A direct message of at least this many bytes gets a frame of its own."""
_RECORDS_BYTES: Final = 32_768
"""Publishes share a frame up to this size, which every receiver accepts and a slow network carries within seconds."""


class FrameWriter:
    """The encoder of one link. Its methods return lists of byte strings, to be written in order."""

    def __init__(self, context: DeliveryContext, connection: Connection, clock: PeerClock | None) -> None:
        """``clock`` is None if the receiver's release knows no deadlines."""
        self._context = context
        self._clock = clock
        self.has_stated_deadlines: bool = False
        zstd, bytes_min = context.zstd_for(connection), context.limits.compress_bytes_min
        self._compression = None if zstd is None else Compression(zstd, bytes_min)
        self._small_bytes = _SMALL_BYTES if zstd is None else min(bytes_min, _SMALL_BYTES)
        self._author = peer_id_bytes(context.gate.rights.own)
        self._sign = context.sign
        self._roomy_bytes = max(_RECORDS_BYTES, context.limits.message_bytes_max - _RECORDS_BYTES)
        """A publish up to this size leaves room in its frame for a report of lost messages."""
        self._gaps = context.gaps
        self._usual_ttl_s = delivery_age_s(context.limits)

    def encode_direct(self, messages: list[Receipt]) -> list[bytes]:
        """Encode direct messages, whose headers are already encoded in ``head``."""
        pieces: list[bytes] = []
        for start in range(0, len(messages), _DIRECT_ITEMS):
            part = messages[start : start + _DIRECT_ITEMS]
            if timed := [each for each in part if each.ttl_s]:
                pieces += self._deadlines(timed)
            pieces += self._together(part) or [
                piece for each in part for piece in self._single(each.number, each.head, each.body)
            ]
        return pieces

    def encode_mixed(self, messages: list[Receipt], now: float) -> list[bytes]:
        """Encode a mix of direct and published messages, in order."""
        pieces: list[bytes] = []
        for has_head, alike in groupby(messages, lambda each: bool(each.head)):
            if has_head:
                pieces += self.encode_direct(list(alike))
            else:
                for part in _parts(list(alike)):
                    pieces += self._records(part, now)
        return pieces

    def _deadlines(self, messages: list[Receipt]) -> list[bytes]:
        """Encode the frame that precedes these messages, and states their deadlines on the receiver's clock."""
        if self._clock is None:
            if (peer := messages[0].peer) not in self._context.without_deadlines:
                self._context.without_deadlines.add(peer)
                _logger.warning("%s runs an older release, so it may begin a message after its ttl_s: upgrade it", peer)
            return []
        self._context.ages.note_sleep()
        self.has_stated_deadlines = True
        now_s = boot_s()
        lead_s = self._clock.to_peer(now_s, now_s) - trio.current_time()
        stated = {each.number: lead_s + each.created_s + each.ttl_s for each in messages}
        return [forwarding_frame(FrameType.DEADLINES, stated)]

    def _together(self, messages: list[Receipt]) -> list[bytes] | None:
        """Encode small, consecutive messages with equal headers as one frame. Returns None for any others."""
        first = messages[0]
        bodies = [message.body for message in messages]
        share_head = len({message.head for message in messages}) == 1
        fit_one_frame = share_head and max(map(len, bodies)) < self._small_bytes and fits_batch(first.head, bodies)
        if not fit_one_frame:
            return None
        if [message.number for message in messages] == list(range(first.number, first.number + len(messages))):
            return encode_batch(first.number, first.head, bodies)
        return None

    def _single(self, number: int, head: bytes, body: bytes) -> tuple[bytes, bytes, bytes]:
        flags, sent = compressed_body(self._compression, body)
        return HEADER.pack(VERSION, _ACK_REQUEST, HEADERS | flags, number, len(head) + len(sent)), head, bytes(sent)

    def _records(self, messages: list[Receipt], now: float) -> list[bytes]:
        records, numbers = [decode_topic_record(each.body) for each in messages], [each.number for each in messages]
        if messages[0].lane in HELD_JOB_LANES:  # the site has these jobs, and is only asked about them
            questions = [each if each.stored_at else structs.replace(each, data=b"") for each in records]
            return encode_records(numbers, RecordBatch(bytes(64), questions), self._compression)
        is_parcel = messages[0].lane in PARCEL_LANES  # it has its author's signature
        signature = bytes(64) if is_parcel else sign_records(self._author, records, self._sign).signature
        timed = [each for each, its in zip(messages, records, strict=True) if each.ttl_s and its.ttl_is_deadline]
        deadlines = self._deadlines(timed) if timed else []
        ages_s = [int(now - each.created_s) for each in messages]
        takes_gaps = not is_parcel and len(messages[0].body) <= self._roomy_bytes
        gaps = self._gaps.to_send_with(messages) if takes_gaps else (dict[str, int](), 0)
        batch = RecordBatch(signature, records, [], ages_s, *gaps)
        if messages[0].lane in TOPIC_LANES:  # only these go straight into seats
            batch.left_s = [seconds_left(each, now, self._usual_ttl_s) for each in messages]
            batch.has_default_ttl = [not each.ttl_s for each in messages]
        return deadlines + encode_records(numbers, batch, self._compression)


def _parts(messages: list[Receipt]) -> Iterator[list[Receipt]]:
    start = size = 0
    for at, each in enumerate(messages):
        size += len(each.body)
        is_full = size > _RECORDS_BYTES or at - start >= RECORDS_MAX
        if at > start and (is_full or each.number < messages[at - 1].number):
            yield messages[start:at]
            start, size = at, len(each.body)
    yield messages[start:]
