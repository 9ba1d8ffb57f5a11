"""Makes the parcels of one upload from the next messages of an author's lanes."""

from collections.abc import Sequence
from typing import Final

import trio
from msgspec import msgpack, structs

from dep2p.node.delivery.base.signatures import sign_records
from dep2p.node.delivery.forwarding.uploaded_lane import UploadedLane
from dep2p.node.delivery.log.message_log import MessageLog
from dep2p.node.delivery.receipts import Receipt, seconds_left
from dep2p.node.delivery.sending.sender import READ_BYTES
from dep2p.protocols.delivery.parcels import Parcel, ParcelAddress, shared_runs, signed_with
from dep2p.protocols.delivery.records import TopicRecord, folded
from dep2p.protocols.delivery.states import DeliveryState
from dep2p.types import peer_id_bytes

_SMALL_BYTES: Final = 8_192

Pages = dict[UploadedLane, list[tuple[Receipt, TopicRecord]]]


def first_to_go(pages: Pages) -> Pages:
    """Choose the lanes for the next upload, so that a small message does not wait for an unrelated backlog.

    ``pages`` has each lane's next messages, and the result is a subset of it. Small pages are always chosen. A large
    page is chosen only if it shares a message with the first page, and is put off even then if there are small pages
    and none of them shares a message with the first page.
    """
    seqnos = {record.seqno for _, record in next(iter(pages.values()), ())}
    small = {lane: page for lane, page in pages.items() if sum(len(each.body) for each, _ in page) <= _SMALL_BYTES}
    if small and not any(record.seqno in seqnos for page in small.values() for _, record in page):
        return small
    return {lane: page for lane, page in pages.items() if lane in small or any(one.seqno in seqnos for _, one in page)}


def pack_parcels(log: MessageLog, pages: Pages) -> tuple[list[bytes], dict[UploadedLane, int]]:
    """Return signed parcels that fit one frame, and for each lane the number of the last message packed."""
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
            note_sent(log, [each for each, _ in part])
    return parcels, last


def _sharing_key(log: MessageLog, state: UploadedLane, record: TopicRecord) -> bytes:
    """Return a key that is equal for the copies of a message in different lanes if one parcel can carry them all.

    A reader with unreported losses gets its own parcel, because the report names topics that others must not see.
    """
    private = state.lane.key if log.context.gaps.has(state.lane.peer) else ""
    return record.seqno + msgpack.encode((record.run, record.purpose, record.group, private))


def _signed_parcel(log: MessageLog, parts: Pages) -> bytes:
    state, part = next(iter(parts.items()))
    receipts, records = [each for each, _ in part], [record for _, record in part]
    addresses = [
        ParcelAddress(peer_id_bytes(each.lane.peer), each.lane.lane, page[0][0].number, each.lane.core.settled)
        for each, page in parts.items()
    ]
    parcel = make_parcel(log, addresses, receipts, records)
    if receipts[0].number in state.lane.core.unsettled:  # only such a receipt learns of its end
        gaps, gaps_id = log.context.gaps.to_send_with(receipts)
        parcel = structs.replace(parcel, gaps=gaps, gaps_id=gaps_id)
    return sign_parcel(log, parcel)


def make_parcel(
    log: MessageLog, addresses: Sequence[ParcelAddress], receipts: Sequence[Receipt], records: list[TopicRecord]
) -> Parcel:
    """Build an unsigned parcel, with each message's current age and remaining time to live."""
    log.context.ages.note_sleep()
    now = trio.current_time()
    ages_s = [max(0, int(now - each.created_s)) for each in receipts]
    left_s = [seconds_left(each, now, log.policy.age_max_s) for each in receipts]
    deadlines_ms = [
        max(0, int((each.created_s + each.ttl_s - now) * 1_000)) if each.ttl_s and its.ttl_is_deadline else None
        for each, its in zip(receipts, records, strict=True)
    ]
    if deadlines_ms.count(None) == len(deadlines_ms):
        deadlines_ms = []
    has_default_ttl = folded([not each.ttl_s for each in receipts])
    return Parcel(addresses, records, ages_s, left_s, has_default_ttl=has_default_ttl, deadlines_ms=deadlines_ms)


def sign_parcel(log: MessageLog, parcel: Parcel) -> bytes:
    """Encode and sign a parcel. Returns the signature followed by the encoding."""
    context, encoded = log.context, msgpack.encode(parcel)
    covered = signed_with(parcel.records, context.realm_id, encoded)
    return sign_records(peer_id_bytes(context.gate.rights.own), covered, context.sign).signature + encoded


def note_sent(log: MessageLog, messages: Sequence[Receipt]) -> None:
    """Mark messages as sent in a parcel, so that from now on they count as possibly delivered."""
    for each in messages:
        each.tries = each.tries or 1
        if log.outcomes.watchers:
            log.outcomes.notify_watchers(each, DeliveryState.SENDING)
    log.context.counts["messages_sent"] += len(messages)
