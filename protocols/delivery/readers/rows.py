"""The readers that a member declares. Pure."""

from collections.abc import Iterable
from enum import IntEnum
from hashlib import sha256
from typing import Annotated, Final

from msgspec import Meta, Struct, msgpack

from dep2p.base.topic_patterns import has_wildcard, matches, pattern_tokens
from dep2p.protocols.rights.right_set import overlap

ROWS_MAX: Final = 4_096
"""More than a node can have: 1,056 filters, each for programs and for sessions, besides groups and closed rows."""
VERSION_MAX: Final = 2**62
PREDECESSORS_MAX: Final = 4
GROUP_KEY_BYTES: Final = 6
_ROW_OVERHEAD_BYTES: Final = 128


class ReaderKind(IntEnum):
    """What reads a filter."""

    PROGRAM = 0
    SESSIONS = 1
    """The MQTT clients of a site. They expect one order over all their filters."""
    WORKER = 2
    """A member of a group, of which one gets each message."""
    CAPTURE = 3
    LAST_VALUES = 4
    """A capture that keeps only the last message of each topic."""
    VIEWER = 5
    """It shows messages as they pass, as the dashboard does. Nothing is kept for it."""
    JOINED = 6
    """A program holds the topic, and has yet to subscribe. It counts only while its member is up."""
    UNDECLARED = 7
    """Pub/sub shows a subscriber of whose kind nothing is known, as while its table is on its way."""
    NOBODY = 8
    """The node is still in the topic after its last subscription, so pub/sub shows it as a subscriber."""
    SHARE = 9
    """A site as one worker of a shared subscription. The group is its whole ``$share/`` filter."""


WORKER_KINDS: Final = frozenset({ReaderKind.WORKER, ReaderKind.SHARE})
ORDERED_KINDS: Final = frozenset(ReaderKind) - {*WORKER_KINDS, ReaderKind.VIEWER, ReaderKind.NOBODY}
"""The readers that get every message, in order."""


class RowState(IntEnum):
    """Whether a reader runs."""

    OPEN = 0
    RETURNING = 1
    """A worker whose node has restarted, or whose clients are away. It gets new jobs only if its group has no other."""
    CLOSED = 2
    """It has just ended. If its node goes down before the row is removed, it ended with the node, and is expected."""


def check_filter(name: str) -> None:
    """Raise ``ValueError`` unless this is a topic or a pattern."""
    if has_wildcard(name):
        pattern_tokens(name)


def filters_overlap(one: str, other: str) -> bool:
    """Whether some topic matches both."""
    return bool(overlap(one.split("."), other.split(".")))


class ReaderRow(Struct, array_like=True, frozen=True, order=True, omit_defaults=True, gc=False):
    """One reader. All of a member's programs with the same filter share a row."""

    filter: str
    kind: ReaderKind = ReaderKind.PROGRAM
    state: RowState = RowState.OPEN
    group: str = ""

    def __post_init__(self) -> None:
        check_filter(self.filter)

    @property
    def is_capture(self) -> bool:
        """Whether a queue stores what it reads."""
        return self.kind in (ReaderKind.CAPTURE, ReaderKind.LAST_VALUES)

    @property
    def is_worker(self) -> bool:
        """Whether it competes with the other rows that have its `group_key`."""
        return self.kind in WORKER_KINDS

    @property
    def group_key(self) -> bytes:
        """The bytes that stand for a worker's group in a message."""
        key = group_key_of(self.filter, self.group)
        return key + b"$" if self.kind is ReaderKind.SHARE else key

    def in_state(self, state: RowState) -> "ReaderRow":
        """Return the same reader in another state."""
        return ReaderRow(self.filter, self.kind, state, self.group)


ReaderRows = Annotated[tuple[ReaderRow, ...], Meta(max_length=ROWS_MAX)]


def group_key_of(name: str, group: str) -> bytes:
    """See `ReaderRow.group_key`."""
    return sha256(msgpack.encode((name, group))).digest()[:GROUP_KEY_BYTES]


def is_share_key(key: bytes) -> bool:
    """Whether a group is a shared subscription. Programs never compete with one, whatever they name their group."""
    return len(key) > GROUP_KEY_BYTES


def rows_of_topic(rows: Iterable[ReaderRow], topic: str) -> list[ReaderRow]:
    """Return the rows that read a topic."""
    return [each for each in rows if matches(each.filter, topic)]


class Lineage(Struct, array_like=True, frozen=True, omit_defaults=True):
    """What the ledger says about a member's replacement. A leaf, which lacks the ledger, has it from its hub."""

    is_replaced: bool = False
    predecessors: Annotated[tuple[str, ...], Meta(max_length=PREDECESSORS_MAX)] = ()
    """The members that it has replaced, the earliest first."""


NO_LINEAGE: Final = Lineage()


class TableStamp(Struct, array_like=True, frozen=True, order=True):
    """Orders a member's tables. Two with one version, which a restore can cause, are ordered alike at every node."""

    version: Annotated[int, Meta(ge=0, le=VERSION_MAX)] = 0
    digest: Annotated[bytes, Meta(max_length=8)] = b""


class ReaderTable(Struct, array_like=True, frozen=True, omit_defaults=True):
    """All readers of one member. The default stands for a member that has never had any."""

    version: Annotated[int, Meta(ge=0, le=VERSION_MAX)] = 0
    rows: ReaderRows = ()
    signature: Annotated[bytes, Meta(max_length=64)] = b""

    @property
    def stamp(self) -> TableStamp:
        """The greater one is that of the newer table."""
        return TableStamp(self.version, self.signature[:8])

    @property
    def size_bytes(self) -> int:
        """About the memory that it takes."""
        return sum(len(each.filter) + len(each.group) + _ROW_OVERHEAD_BYTES for each in self.rows)

    def signed_text(self, realm_id: str) -> bytes:
        """Return what its member signs."""
        return f"dep2p readers {realm_id} ".encode() + msgpack.encode((self.version, self.rows))
