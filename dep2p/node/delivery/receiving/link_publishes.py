"""Decodes the publishes of one link, and gives them to this node's readers in batches.

The readers answer each `Arrival` through `ReceiveLink.answer`, at once or when a program has finished it.
"""

from typing import Final

import trio

from dep2p.errors import ProtocolError
from dep2p.node.delivery.arrival import Arrival, ArrivalReader, message_of_record
from dep2p.node.delivery.base.signatures import SignedRecords
from dep2p.node.delivery.receiving.announcer import ANNOUNCEMENT_S
from dep2p.node.delivery.receiving.inbound_link import DeliveryLink
from dep2p.protocols.delivery.lanes import PARCEL_LANES
from dep2p.protocols.delivery.records import RECORDS_MAX, TopicRecord, decode_records
from dep2p.protocols.wire.frame import Frame
from dep2p.types import PeerId, peer_id_bytes

_BATCH_BYTES: Final = 1 << 20


async def take_publishes(link: DeliveryLink, readers: ArrivalReader, frame: Frame) -> None:
    """Deliver a frame of publishes together with those that wait behind it, so that they share commits."""
    arrivals, window = list[Arrival](), link.window
    assert window is not None
    try:
        size = _read(link, readers, frame, arrivals)
        while len(arrivals) < 2 * RECORDS_MAX and size < _BATCH_BYTES and (more := link.inbox.pop_publishes()):
            size += _read(link, readers, frame := more, arrivals)
        if arrivals:
            await _deliver(link, readers, arrivals)
    except ProtocolError as error:
        link.link.violate(error, frame.req_id)
    finally:
        for each in arrivals if window.is_handling else ():  # those without any answer come again
            window.abandon(each.number)
    await link.acks.end_step()
    link.acks.report()


def _read(link: DeliveryLink, readers: ArrivalReader, frame: Frame, arrivals: list[Arrival]) -> int:
    """Decode a frame, and append the publishes that are no duplicates to ``arrivals``. Raises ProtocolError.

    Returns the bytes of all its messages, including the duplicates.
    """
    numbers, batch = decode_records(frame, link.context.zstd_for(link.link.connection))
    link.acks.received = max(link.acks.received, numbers[-1])
    signed, size = SignedRecords(peer_id_bytes(link.peer), batch.records, batch.signature), 0
    deadlines_s = link.inbox.deadlines_s
    for index, record in enumerate(batch.records):
        author, key = link.peer, signed.author
        if record.author or record.served is not None:
            author, key = _original_author(link, record)
        message, number = message_of_record(key, record), numbers[index]
        size += len(record.data) + len(record.headers) + len(record.topic)
        if link.begin(number, len(record.data), frame):
            times = batch.ages_s[index], batch.left_s[index], batch.has_default_ttl[index]
            arrivals.append(arrival := Arrival(link, number, author, message, record, signed, index, *times))
            if number in deadlines_s:
                arrival.late_at_s = deadlines_s.pop(number)
            elif not arrival.has_default_ttl and link.lane not in PARCEL_LANES:
                arrival.assume_deadline()
    if batch.gaps_id:
        readers.report_gaps(link.key, batch.gaps, batch.gaps_id)
    return size


def _original_author(link: DeliveryLink, record: TopicRecord) -> tuple[PeerId, bytes]:
    """Return the author of a record that this node or a holder passes on, and its id's bytes. Raises ProtocolError."""
    if link.peer != link.context.gate.rights.own and link.lane not in PARCEL_LANES:
        raise ProtocolError("a record has a field that a node may send only to itself")
    try:
        return (author := PeerId(record.author or link.peer)), peer_id_bytes(author)
    except ValueError:
        raise ProtocolError("the author of a record is no peer id") from None


async def _deliver(link: DeliveryLink, readers: ArrivalReader, arrivals: list[Arrival]) -> None:
    """Give the publishes to the readers. The batch is cut before each one that must be announced."""
    announcer, start = link.announcer, 0
    for index, each in enumerate(arrivals if arrivals[0].number <= announcer.until else ()):
        if each.number <= announcer.until and readers.has_program(each):
            if start < index:
                await readers.receive(arrivals[start:index])
                await trio.sleep(ANNOUNCEMENT_S)  # for a quick program to finish them
            start = index
            await announcer.announce(each.number)
    await readers.receive(arrivals[start:] if start else arrivals)
