"""Names of queues and channels (as NSQ's), ids of messages, and the logical partition of a key."""

import hashlib
import re
from functools import lru_cache
from typing import Final

from dep2p.base.arguments import plain_text

EPHEMERAL: Final = "#ephemeral"
LOGICAL_PARTITIONS: Final = 1_024
KEY_BYTES_MAX: Final = 255
ALREADY: Final = 1 << 48
"""Set in the number of an answer to a publish: the queue knew the dedup id, and this is the first message with it."""

_SEQ_BITS: Final = 40
_SEQ_MASK: Final = (1 << _SEQ_BITS) - 1
_NAME: Final = re.compile(r"[.a-zA-Z0-9_-]{1,64}(#ephemeral)?")

_SHARDED_CHARS_MAX: Final = 40
"""Characters of a distributed queue's name: the names of its shards are longer, and have at most 64."""
_CONTROLLER_CHARS: Final = 8
_SHARD: Final = re.compile(rf"[^#]+\.[0-9]+\.([1-9A-HJ-NP-Za-km-z]{{{_CONTROLLER_CHARS}}})", re.ASCII)


@lru_cache(256)  # each publish asks
def check_name(name: str, what: str = "queue") -> None:
    """Check the name of a queue or channel. Raises ``ValueError``."""
    if not _NAME.fullmatch(name):
        raise ValueError(
            f"the {what} name {name[:80]!r} is not allowed: 1 to 64 letters, digits, dots, dashes and underscores, "
            f"optionally followed by {EPHEMERAL} for one that is kept in memory"
        )


def queue_protocol(realm_id: str) -> str:
    """Return the id of the protocol in a realm."""
    return f"/dep2p/app/{realm_id}/queue/1.0.0"


def is_ephemeral(name: str) -> bool:
    """Whether a queue or channel of that name lives in memory only, and ends with its last consumer."""
    return name.endswith(EPHEMERAL)


def message_id(partition: int, seq: int) -> str:
    """Return the public id of a message: 16 hex digits."""
    return hex(partition << _SEQ_BITS | seq & _SEQ_MASK)[2:].zfill(16)  # a format takes longer


def parse_message_id(text: str) -> tuple[int, int]:
    """Partition and sequence number of an id. Raises ``ValueError``."""
    if len(text) != 16:
        raise ValueError(f"{text[:40]!r} is not a message id, which has 16 hex digits")
    number = int(text, 16)
    return number >> _SEQ_BITS, number & _SEQ_MASK


def logical_partition(key: str) -> int:
    """Return the logical partition of an order key, among 1,024: stable across processes and versions.

    The first 8 bytes of BLAKE2b-64 of the key in UTF-8, as a big-endian number, modulo 1,024.
    """
    digest = hashlib.blake2b(key.encode("utf-8", "surrogatepass"), digest_size=8).digest()
    return int.from_bytes(digest, "big") % LOGICAL_PARTITIONS


def ranges(count: int) -> list[range]:
    """Return the logical partitions of each of ``count`` partitions: ``[i*1024//k, (i+1)*1024//k)``, covering all of
    them.

    Raises ``ValueError`` for a count that is not from 1 to 1,024.
    """
    if not 1 <= count <= LOGICAL_PARTITIONS:
        raise ValueError(f"a queue must have between 1 and {LOGICAL_PARTITIONS} partitions, not {count}")
    found = [
        range(index * LOGICAL_PARTITIONS // count, (index + 1) * LOGICAL_PARTITIONS // count) for index in range(count)
    ]
    assert [lp for each in found for lp in each] == list(range(LOGICAL_PARTITIONS)), "the ranges do not cover all"
    return found


def shard_name(queue: str, partition: int, controller: str) -> str:
    """Return the name of a shard. It includes the end of the controller's peer id, because one node may hold shards of
    two queues with the same name.

    Raises ``ValueError`` for a name that is too long, or that of an ephemeral queue.
    """
    check_name(queue)
    if len(queue) > _SHARDED_CHARS_MAX or "#" in queue:
        raise ValueError(
            f"invalid name {queue!r} for a distributed queue: use at most {_SHARDED_CHARS_MAX} characters and no '#'"
        )
    return f"{plain_text(queue)}.{partition}.{controller[-_CONTROLLER_CHARS:]}"


def queue_of_shard(name: str) -> str:
    """Return the name of the distributed queue of a shard; a name of another form as it is.

    A plain queue can have a name of that form, too, so the result alone gives no rights.
    """
    return name.rsplit(".", 2)[0] if "." in name and _SHARD.fullmatch(name) else name


def is_shard_of(name: str, controller: str) -> bool:
    """Whether a queue of that name is a partition of a distributed queue of that controller."""
    found = _SHARD.fullmatch(name)
    return found is not None and found[1] == controller[-_CONTROLLER_CHARS:]
