"""What a capturing queue stores about its channels, so that another copy can continue them. Pure."""

import struct
from collections.abc import Callable
from contextlib import suppress
from typing import Annotated, Final, Protocol

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import replace

LOG_NOTE: Final = "log"
_COMPARED_NOTE: Final = "compared-with"
_COMPARED_MAX: Final = 256
SHADOW_NOTES: Final = "shadow-"
_WORKERS_MAX: Final = 256
_MARK_CHARS: Final = 12
_REPLAY: Final = struct.Struct(">QQ")
"""The number of a replayed message, and that of the dead letter which it repeats."""
_REPLAYS_PER_NOTE: Final = 256


class NotedQueue(Protocol):
    """The notes of a queue."""

    notes: dict[str, bytes]

    def set_note(self, name: str, raw: bytes | None) -> None: ...


class ChannelRecord(Struct, frozen=True, omit_defaults=True):
    """The facts that a channel keeps when it moves to another copy."""

    lineage: Annotated[str, Meta(pattern=r"\A[0-9a-f.]{1,40}\Z")]
    """The ids of the log and of the channel where it was created."""
    moves: Annotated[int, Meta(ge=0, le=2**31)] = 0
    sought_us: Annotated[int, Meta(ge=0, le=2**62)] = 0
    """The Unix time of its last seek, which makes all earlier reports of its progress invalid."""
    workers: Annotated[tuple[Annotated[str, Meta(max_length=_MARK_CHARS)], ...], Meta(max_length=_WORKERS_MAX)] = ()
    """The ends of the peer ids of the latest members that have consumed it."""
    is_named: bool = False
    """Whether a worker has searched for it by name. Then another channel of that name is a mistake."""

    def has_worker(self, member: str) -> bool:
        """Return whether a member has consumed the channel."""
        return member[-_MARK_CHARS:] in self.workers

    def with_worker(self, member: str) -> "ChannelRecord":
        """Return the record with a member among its workers."""
        if self.has_worker(member):
            return self
        return replace(self, workers=(*self.workers, member[-_MARK_CHARS:])[-_WORKERS_MAX:])

    def after_seek(self, now_us: int) -> "ChannelRecord":
        """Return the record after a seek."""
        return replace(self, sought_us=max(now_us, self.sought_us + 1))


class OrderRecord(Struct, omit_defaults=True):
    """What an exclusive channel stores about the disturbances of its authors' order. It stays with its copy."""

    gaps: dict[bytes, tuple[int, int]] = {}
    """By sender: the seqno of the last message that was taken without its predecessor, and the log's end then."""
    unchecked_until: int = 0
    """The offset of the last such message for which some copy could not be asked."""
    late_items: int = 0
    late_us: int = 0
    """The Unix time at which the last of ``late_items`` came after a later message of its sender."""


def log_id(queue: NotedQueue) -> int:
    """Return the random id of a capture's log; 0 before the capture's first start."""
    return int.from_bytes(queue.notes.get(LOG_NOTE, b""))


def compared_with(queue: NotedQueue) -> tuple[str, ...]:
    """Return the latest members whose copies a capture has asked for their channels."""
    return tuple(queue.notes.get(_COMPARED_NOTE, b"").decode(errors="replace").split())


def note_compared(queue: NotedQueue, member: str) -> None:
    """Add a member to `compared_with`."""
    queue.set_note(_COMPARED_NOTE, " ".join([*compared_with(queue), member][-_COMPARED_MAX:]).encode())


def record_note(channel_id: int) -> str:
    """Return the name of the note with a channel's record."""
    return f"channel-{channel_id}"


def shadow_note(channel: str, lineage: str = "") -> str:
    """Return the name of the note about another copy's channel. Without a lineage, return the start of such names."""
    return f"{SHADOW_NOTES}{channel}@{lineage}"


def record_of(queue: NotedQueue, channel_id: int) -> ChannelRecord:
    """Return a channel's record. A channel that has none stored was created in this queue."""
    with suppress(KeyError, msgspec.DecodeError):
        return msgspec.msgpack.decode(queue.notes[record_note(channel_id)], type=ChannelRecord)
    return ChannelRecord(f"{log_id(queue):x}.{channel_id:x}")


def store_record(queue: NotedQueue, channel_id: int, record: ChannelRecord) -> None:
    """Store a channel's record with the next commit, if it has changed."""
    raw = msgspec.msgpack.encode(record)
    if log_id(queue) and raw != queue.notes.get(record_note(channel_id)):
        queue.set_note(record_note(channel_id), raw)


def _order_note(channel_id: int) -> str:
    return f"order-{channel_id}"


def order_record_of(queue: NotedQueue, channel_id: int) -> OrderRecord:
    """Return what a channel has stored about its order."""
    with suppress(KeyError, msgspec.DecodeError):
        return msgspec.msgpack.decode(queue.notes[_order_note(channel_id)], type=OrderRecord)
    return OrderRecord()


def store_order_record(queue: NotedQueue, channel_id: int, record: OrderRecord) -> None:
    """Store that with the next commit. An empty record takes no note."""
    raw = None if record == OrderRecord() else msgspec.msgpack.encode(record)
    if raw != queue.notes.get(_order_note(channel_id)):
        queue.set_note(_order_note(channel_id), raw)


def forget_channel_notes(queue: NotedQueue, channel_id: int) -> None:
    """Remove the notes of a deleted channel."""
    for name in [record_note(channel_id), _order_note(channel_id), *_replay_notes(queue, channel_id)]:
        if name in queue.notes:
            queue.set_note(name, None)


def note_replay(queue: NotedQueue, channel_id: int, seq: int, dead_seq: int) -> None:
    """Store that a new message repeats a dead letter. Other copies know only the original message."""
    name = f"replayed-{channel_id}-{seq // _REPLAYS_PER_NOTE:012x}"
    queue.set_note(name, queue.notes.get(name, b"") + _REPLAY.pack(seq, dead_seq))


def with_open_replays(queue: NotedQueue, channel_id: int, dead: set[int], is_done: Callable[[int], bool]) -> set[int]:
    """Return the numbers of ``dead`` letters, and of those whose replay is unfinished. Forget the finished replays.

    A replay may die and be replayed again, so the latest are resolved first.
    """
    unfinished = set(dead)
    for name in sorted(_replay_notes(queue, channel_id), reverse=True):
        kept = b""
        for seq, dead_seq in sorted(_REPLAY.iter_unpack(queue.notes[name]), reverse=True):
            if seq in unfinished or not is_done(seq):
                unfinished.add(dead_seq)
                kept += _REPLAY.pack(seq, dead_seq)
        if len(kept) < len(queue.notes[name]):
            queue.set_note(name, kept or None)
    return unfinished


def _replay_notes(queue: NotedQueue, channel_id: int) -> list[str]:
    return [name for name in queue.notes if name.startswith(f"replayed-{channel_id}-")]
