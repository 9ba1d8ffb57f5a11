"""The records of a queue store, and the batch that one atomic, durable step writes.

All policy is in the cores; a store only stores. Numbers are ints: partitions and channels have ids that are given once
and never again (names may be reused). Sequence numbers start at 1 for each partition and are never reused.
"""

import itertools
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from msgspec import Struct

RETAINED_KEY: Final = "retained/"
"""The start of the keys of retained values among the definitions."""


class MessageRow(Struct, frozen=True, gc=False):
    """A message of a partition's log."""

    partition: int
    seq: int
    meta: bytes
    """All fields but the body, encoded by the core (:mod:`dep2p.protocols.queues.message`); opaque to the store."""
    body: bytes


class StateRow(NamedTuple):
    """The state of one unfinished message in a channel. Messages that were never delivered have no row."""

    channel: int
    partition: int
    seq: int
    attempts: int
    due_us: int
    """Deferred until then, Unix microseconds; 0: not deferred."""
    history: bytes
    """Reasons of earlier failures, encoded by the core; may be empty."""


class DeadLetterRow(NamedTuple):
    """The record of a message that has ended: a channel's dead letter, or the outcome of a batch's job.

    A dead letter is a copy, so that the log may be trimmed. A store treats both alike, also in all that it calls dead.
    """

    channel: int
    """The id of the channel, or the id of the batch's outcomes, which no channel has."""
    id: int
    """Given by the core, rising and never reused per channel."""
    partition: int
    seq: int
    died_us: int
    attempts: int
    meta: bytes
    body: bytes
    history: bytes


class Cursor(Struct, gc=False):
    """The position of a channel in a partition."""

    ack_floor: int = 0
    """Every message up to this one is done."""
    delivered_up_to: int = 0
    """Messages after this one were never delivered. Messages between the two that are not done may have been: after a
    crash each has one attempt more than its state row says."""


@dataclass(slots=True)
class PartitionRecord:
    """The result of :meth:`QueueStore.load_partition`: everything but the messages."""

    last_seq: int = 0
    """The last number that was ever given, also when its message is long gone."""
    trimmed: int = 0
    """Every message up to this one is gone from the log."""
    messages: int = 0
    bytes: int = 0
    """Bytes of the bodies in the log."""
    cursors: dict[int, Cursor] = field(default_factory=dict[int, Cursor])
    """By channel."""
    done: dict[int, list[tuple[int, int]]] = field(default_factory=dict[int, list[tuple[int, int]]])
    """By channel the finished numbers above the ack floor, as inclusive ranges in rising order that do not touch."""
    states: dict[int, list[StateRow]] = field(default_factory=dict[int, list[StateRow]])
    """By channel, in the order of seq."""
    last_dead_id: dict[int, int] = field(default_factory=dict[int, int])
    """By channel the last id that was ever given to a dead letter."""
    gaps: list[tuple[int, int]] = field(default_factory=list[tuple[int, int]])
    """Numbers above `trimmed` that have no message (`StoreBatch.gaps`), in the form of `done`."""


class Run(NamedTuple):
    """Messages of one publish with numbers in a row."""

    partition: int
    first_seq: int
    items: int


class CursorChange(Struct, gc=False):
    """The changes of one channel in one partition since the last batch."""

    cursor: Cursor
    done_added: list[tuple[int, int]] = []
    """Inclusive ranges above the ack floor; each replaces the stored ones inside it. The store removes ranges and
    states below the ack floor by itself."""
    states_set: list[StateRow] = []
    states_removed: list[int] = []
    """Seqs that are done above the ack floor, or back at 'never delivered'."""
    is_reset: bool = False
    """Whether the store first forgets all ranges and states of this channel in this partition: a seek."""

    def prepend(self, earlier: "CursorChange") -> None:
        """Put an earlier change, whose commit has failed, in front of this one."""
        self.is_reset = self.is_reset or earlier.is_reset
        self.done_added[:0] = earlier.done_added
        self.states_set[:0] = earlier.states_set
        self.states_removed[:0] = earlier.states_removed


@dataclass(slots=True)
class StoreBatch:
    """One atomic step. Applied in the order of the fields; all of it, or nothing and an error.

    A batch may be split by the writer when it fails; the `appends` of one publish stay together.
    """

    definitions: dict[str, bytes | None] = field(default_factory=dict[str, bytes | None])
    """Small values by key (queues, channels, routes, locks, epochs, publishers' windows); None removes one."""
    appends: list[MessageRow] = field(default_factory=list[MessageRow])
    """New messages; each partition's in rising order of seq."""
    groups: list[int] = field(default_factory=list[int])
    """How many of `appends` belong to each publish, in their order: they are written together or not at all."""
    compression: dict[int, str] = field(default_factory=dict[int, str])
    """By partition, `QueueOptions.compression` for the bodies in `appends`, unless it is ``auto``."""
    cursors: dict[tuple[int, int], CursorChange] = field(default_factory=dict[tuple[int, int], CursorChange])
    """By (channel, partition)."""
    dead_added: list[DeadLetterRow] = field(default_factory=list[DeadLetterRow])
    dead_removed: list[tuple[int, int]] = field(default_factory=list[tuple[int, int]])
    """(channel, id)."""
    gaps: dict[int, list[tuple[int, int]]] = field(default_factory=dict[int, list[tuple[int, int]]])
    """By partition, inclusive ranges whose messages leave the middle of the log, all in this step. Each replaces the
    stored gaps inside it. A trim never ends inside a gap, and the store forgets the gaps that a trim has passed."""
    trims: dict[int, int] = field(default_factory=dict[int, int])
    """Partition to seq: messages up to it leave the log."""
    partitions_removed: list[int] = field(default_factory=list[int])
    """Partitions that are removed with everything in them."""
    channels_removed: list[int] = field(default_factory=list[int])
    """Channels whose cursors, ranges, states and dead letters are removed, and batches whose outcomes are."""
    results: list[tuple[int, int]] = field(default_factory=list[tuple[int, int]])
    """(channel, id) of the rows in `dead_added` that are large results of jobs. A full store refuses these, like
    messages."""

    def part(self, positions: Sequence[int]) -> "StoreBatch":
        """Return a batch with the appends of the publishes at these positions, and nothing else."""
        starts = [0, *itertools.accumulate(self.groups)]
        part = StoreBatch(groups=[self.groups[position] for position in positions], compression=self.compression)
        for position in positions:
            part.appends += self.appends[starts[position] : starts[position + 1]]
        return part

    @property
    def value_keys(self) -> list[str]:
        """The keys of its new retained values. A full store refuses these, like messages."""
        return [key for key, value in self.definitions.items() if value and key.startswith(RETAINED_KEY)]

    @property
    def is_empty(self) -> bool:
        """Whether there is nothing to write."""
        return not self.appends and self.has_only_appends

    @property
    def has_only_appends(self) -> bool:
        """Whether there is nothing else to write."""
        return not (
            self.definitions
            or self.cursors
            or self.dead_added
            or self.dead_removed
            or self.gaps
            or self.trims
            or self.partitions_removed
            or self.channels_removed
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class StoreStatistics:
    """Counters and sizes that a store reports."""

    bytes_on_disk: int = 0
    commits: int = 0
    fsyncs: int = 0
    rows_written: int = 0
    bodies_compressed: int = 0
    compressed_from_bytes: int = 0
    compressed_to_bytes: int = 0


class UnknownFields(NamedTuple):
    """What a later release has stored in a queue's definition. This release writes it back as it was."""

    queue: dict[str, object]
    options: dict[str, bool | int | str | None]
    channels: dict[int, list[object]]
    """The further items of each channel's list, by the channel's id."""
