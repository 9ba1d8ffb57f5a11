"""Describes a new message to the log, so that it is appended for all its readers in one commit or for none."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable, Mapping, Sequence
from types import MappingProxyType

from msgspec import Struct

from dep2p.base.concurrency.wait_queue import Sleeper
from dep2p.node.delivery.receipts import Receipt, TopicPublish
from dep2p.node.delivery.sending.sender import LaneUploads, PeerSender
from dep2p.storage.delivery_store import OutboxRow, SendWindowRow


class LogEntry(ABC):
    """A message to append. A subclass chooses its lanes, and the journal commits it as an `Addition`."""

    name: str
    items: int = 1
    """The number of messages in the entry, which all go to the same lanes. `LogAppender.append` requires 1."""
    size_bytes: int
    ttl_s: float
    called_s: float | None = None
    """When a program made the call. Its time to live, and its wait for an absent reader's room, count from then."""
    may_wait: bool = False
    """Whether a program has made the call, and waits for room."""
    is_long_lived: bool = False
    """Whether the message is exempt from the default per-lane limits, as if it had a long time to live."""
    is_from_client: bool = False
    """Whether an MQTT client published the message.

    If an absent reader's lane is full, such a message is refused at once, because the client would time out waiting.
    """
    is_expendable: bool = False
    """Whether the message is best-effort, and passes through the outbox only to stay in order with reliable messages.

    Such a message is written to disk only if its lane has a backlog.
    """
    sequence: Hashable | None = None
    """Messages of one sequence keep their order while they wait for room, even if they need different lanes."""
    notes: Mapping[tuple[str, str], bytes] = MappingProxyType({})
    may_spend: bool = False
    refusals: list[Exception] | None = None
    """The commit errors shared by messages that must stay in order. After an error, their unwritten rest fails too."""
    receipts: Sequence[Receipt] = ()
    """One receipt for each message and lane, ordered by message. Skipped lanes have one too."""
    kept: Sequence[tuple[PeerSender, Receipt]] = ()
    rows: Sequence[OutboxRow] = ()
    """The rows to write. They are cleared when the commit succeeds."""
    uploads: LaneUploads | None = None
    """Chooses a shared route, through a holder or the mesh. Set only if the message enters several lanes."""
    error: Exception | None = None
    on_stored: Callable[[], None] | None = None
    """Called once, when the entry's commit has succeeded, failed or timed out."""

    @abstractmethod
    def lanes(self) -> list[PeerSender]:
        """Return the lanes that the message must enter. The result may change while the message waits for room."""

    def may_skip(self, lane: PeerSender) -> bool:
        """Whether to give up on this lane's reader if there is no room, instead of making the caller wait."""
        return False

    def is_dispensable(self, lane: PeerSender) -> bool:
        """Whether the reader is among those that lose messages first when space runs short."""
        return False

    def is_evictable(self, lane: PeerSender) -> bool:
        """Whether eviction could take the message back from a reader that is absent."""
        return self.is_dispensable(lane)

    def is_for_sleeper(self, lane: PeerSender) -> bool:
        """Whether the lane's copy is `FOR_SLEEPER`."""
        return False

    def paces_publisher(self, lane: PeerSender) -> bool:
        """Whether this reader exerts backpressure, so that the caller waits while the lane is full."""
        return True

    @abstractmethod
    def write(self, lanes: Sequence[PeerSender]) -> list[Receipt]:
        """Build the message's receipt for each lane. Called once, when the message gets its place in the order."""

    async def stored(self) -> None:
        """Return when the message is on disk. Raises StoreError. When the caller is cancelled, the write goes on."""
        if self.rows and self.error is None:
            self.on_stored = (sleeper := Sleeper()).wake
            await sleeper.wait()
        if self.error is not None:
            raise type(self.error)(str(self.error))

    def windows(self) -> dict[tuple[str, str], SendWindowRow]:
        """Return the numbering (epoch and its end) to store for each of the message's lanes, by realm and lane key."""
        realm = self.rows[0].realm
        return {(realm, lane.key): SendWindowRow(lane.core.epoch, lane.core.epoch_end) for lane in dict(self.kept)}

    def accept(self) -> None:
        """After a successful commit, queue the message for sending in each of its lanes, and wake the caller."""
        if self.uploads is not None:
            self.uploads.stored(self.kept)
        in_window = [lane for lane, receipt in self.kept if lane.put(receipt)]
        for lane in dict.fromkeys(in_window):
            lane.added()
        self.rows = ()
        self._wake()

    def refuse(self, error: Exception) -> None:
        """After a failed commit, withdraw the message from its lanes, and wake the caller with ``error``."""
        for lane, receipt in self.kept:
            lane.withdraw(receipt)
        if self.refusals is not None:
            self.refusals.append(error)
        self.error = error
        self._wake()

    def doubt(self, error: Exception) -> None:
        """After a commit timeout, wake the caller with ``error``, although the commit may still succeed.

        An entry with `notes` keeps waiting instead: its caller detects duplicates by them, and needs the true outcome.
        """
        if not self.notes:
            self.error = error
            self._wake()

    def _wake(self) -> None:
        if (on_stored := self.on_stored) is not None:
            self.on_stored = None
            on_stored()


class AppendedPublishes(Struct):
    """A batch of a program's publishes in one entry. They count as accepted once `LogEntry.stored` returns."""

    entry: LogEntry
    published: list[TopicPublish]


class SingleEntry(Struct):
    """A lightweight outbox entry for a message to a single peer whose lane has room.

    It costs a quarter less than a `LogEntry`.
    """

    lane: PeerSender
    receipt: Receipt
    rows: tuple[OutboxRow, ...]
    caller: Sleeper
    general: LogEntry | None = None
    """The ordinary entry that was appended instead, because the log was near a limit."""
    error: Exception | None = None
    notes: Mapping[tuple[str, str], bytes] = MappingProxyType({})
    refusals: None = None
    may_spend: bool = False

    def windows(self) -> dict[tuple[str, str], SendWindowRow]:
        """Return the numbering (epoch and its end) to store for the message's lane, by realm and lane key."""
        return {(self.rows[0].realm, self.lane.key): SendWindowRow(self.lane.core.epoch, self.lane.core.epoch_end)}

    def accept(self) -> None:
        """After a successful commit, queue the message for sending, and wake the caller."""
        self.lane.add(self.receipt)
        self.caller.wake()

    def refuse(self, error: Exception) -> None:
        """After a failed commit, withdraw the message from its lane, and wake the caller with ``error``."""
        self.lane.withdraw(self.receipt)
        self.doubt(error)

    def doubt(self, error: Exception) -> None:
        """After a commit timeout, wake the caller with ``error``, although the commit may still succeed."""
        self.error = error
        self.caller.wake()
