"""Recognises a frame of ordinary messages, for which the receiver can decide once instead of for each message."""

from collections.abc import Sequence

from dep2p.gossipsub.headers import OwnHeader
from dep2p.node.delivery.arrival import Arrival
from dep2p.protocols.delivery.records import CopyPurpose
from dep2p.protocols.rights.seal_mark import is_sealed


def topics_of_run(arrivals: Sequence[Arrival], message_bytes_max: int) -> set[str]:
    """Return the topics of a batch whose messages can be checked together, or an empty set if they cannot.

    All must have the same author and link, and be for all readers of this node. None may be a job, sealed, too large
    or retained.
    """
    author, source, for_readers = arrivals[0].author, arrivals[0].source, CopyPurpose.READERS
    topics: set[str] = set()
    checked_keys: object = None
    for each in arrivals:
        record = each.record
        if record is None or each.author != author or each.source is not source:
            return set()
        if record.author or record.group or record.stored_at or record.purpose is not for_readers:
            return set()
        if len(record.data) + len(record.headers) > message_bytes_max or is_sealed(record.data):
            return set()
        if (keys := each.message.headers.own_keys) is not checked_keys:
            if OwnHeader.RETAIN in keys:
                return set()
            checked_keys = keys
        topics.add(record.topic)
    return topics
