"""Makes the parcels of one upload from the next messages of a leaf's lanes."""

import math
from typing import Final

import trio
from msgspec import msgpack

from dep2p.delivery.forwarding.uploaded_lane import UploadedLane
from dep2p.delivery.log import MessageLog
from dep2p.delivery.receipts import Receipt
from dep2p.delivery.sender import READ_BYTES
from dep2p.delivery.signatures import sign_records
from dep2p.protocols.delivery.parcels import Parcel, ParcelAddress, shared_runs, signed_with
from dep2p.protocols.delivery.records import TopicRecord
from dep2p.protocols.delivery.states import DeliveryState
from dep2p.types import peer_id_bytes

_SMALL_BYTES: Final = 8_192

Pages = dict[UploadedLane, list[tuple[Receipt, TopicRecord]]]


def first_to_go(pages: Pages) -> Pages:
    """Leave out the large pages that have nothing in common with the first: an alarm must not wait for them."""
    seqnos = {record.seqno for _, record in next(iter(pages.values()), ())}
    small = {lane: page for lane, page in pages.items() if sum(len(each.body) for each, _ in page) <= _SMALL_BYTES}
    if small and not any(record.seqno in seqnos for page in small.values() for _, record in page):
        return small
    return {lane: page for lane, page in pages.items() if lane in small or any(one.seqno in seqnos for _, one in page)}


def pack_parcels(log: MessageLog, pages: Pages) -> tuple[list[bytes], dict[UploadedLane, int]]:
    """Return signed parcels that fit one frame, and the last number that they have of each lane."""
    context, parcels, last = log.context, list[bytes](), dict[UploadedLane, int]()
    room = min(2 * READ_BYTES, context.limits.message_bytes_max)
    outlines = {
        lane: [(each.number, _sharing_key(log, lane, one), len(each.body)) for each, one in page]
        for lane, page in pages.items()
    }
    for starts, count in shared_runs(outlines):
        parts = {lane: pages[lane][start : start + count] for lane, start in starts.items()}
        parcel = _signed_parcel(log, parts)
        if (room := room - len(parcel) - 8) < 0 and parcels:
            break
        parcels.append(parcel)
        for lane, part in parts.items():
            last[lane] = part[-1][0].number
            for each, _ in part:
                each.tries = each.tries or 1
                if log.watchers:
                    log.notify_watchers(each, DeliveryState.SENDING)
            context.counts["messages_sent"] += count
    return parcels, last


def _sharing_key(log: MessageLog, state: UploadedLane, record: TopicRecord) -> bytes:
    """Return what is equal in the copies that share a parcel. Gaps name topics, so they are not shared."""
    private = state.lane.key if log.context.gaps.has(state.lane.peer) else ""
    return record.seqno + msgpack.encode((record.run, record.purpose, record.group, private))


def _signed_parcel(log: MessageLog, parts: Pages) -> bytes:
    context, now, part = log.context, trio.current_time(), next(iter(parts.values()))
    receipts, records = [each for each, _ in part], [record for _, record in part]
    parcel = Parcel(
        [
            ParcelAddress(peer_id_bytes(each.lane.peer), each.lane.lane, page[0][0].number, each.lane.core.settled)
            for each, page in parts.items()
        ],
        records,
        [max(0, int(now - each.created_s)) for each in receipts],
        [max(0, math.ceil(each.created_s + (each.ttl_s or log.policy.age_max_s) - now)) for each in receipts],
    )
    if receipts[0].number in next(iter(parts)).lane.core.unsettled:  # only such a receipt learns of its end
        parcel.gaps, parcel.gaps_id = context.gaps.to_send_with(receipts)
    encoded, own = msgpack.encode(parcel), peer_id_bytes(context.gate.rights.own)
    return sign_records(own, signed_with(records, context.realm_id, encoded), context.sign).signature + encoded
