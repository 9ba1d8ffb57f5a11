"""Describes a new message to the log, so that it is appended for all its readers in one commit or for none."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from types import MappingProxyType

from msgspec import Struct

from dep2p.base.concurrency.wait_queue import Sleeper
from dep2p.delivery.receipts import Receipt, TopicPublish
from dep2p.delivery.sending.sender import LaneUploads, PeerSender
from dep2p.storage.delivery_store import OutboxRow, SendWindowRow


class LogEntry(ABC):
    """A message to append. A subclass chooses its lanes, and the journal commits it as an `Addition`."""

    name: str
    items: int = 1
    """The number of messages in the entry, which all go to the same lanes. `MessageLog.append` requires 1."""
    size_bytes: int
    ttl_s: float
    is_long_lived: bool = False
    """Whether the message is exempt from the default per-lane limits, as if it had a long time to live."""
    is_from_client: bool = False
    """Whether an MQTT client published it. A client would time out, so an absent reader's full lane refuses it."""
    is_expendable: bool = False
    """Whether the message is best-effort. It is in the log only for ordering, and reaches the disk only in a
    backlog."""
    notes: Mapping[tuple[str, str], bytes] = MappingProxyType({})
    may_spend: bool = False
    refusals: list[Exception] | None = None
    """See `Addition`."""
    receipts: Sequence[Receipt] = ()
    """One receipt for each message and lane, ordered by message. Skipped lanes have one too."""
    kept: Sequence[tuple[PeerSender, Receipt]] = ()
    rows: Sequence[OutboxRow] = ()
    """The rows to write. They are cleared when the commit succeeds."""
    uploads: LaneUploads | None = None
    """Chooses a shared route, through a holder or the mesh. Set only if the message enters several lanes."""
    error: Exception | None = None
    on_stored: Callable[[], None] | None = None
    """Called once, when its commit has an outcome or has missed its deadline."""

    @abstractmethod
    def lanes(self) -> list[PeerSender]:
        """Return the lane of each reader. They may change while the message waits for room."""

    @abstractmethod
    def may_skip(self, lane: PeerSender) -> bool:
        """Whether the message fails for a reader that has no room now, instead of waiting."""

    def is_dispensable(self, lane: PeerSender) -> bool:
        """Whether the reader is among those that lose messages first when space runs short."""
        return False

    def is_awaited(self, lane: PeerSender) -> bool:
        """Whether this reader exerts backpressure, so that the sender waits while the lane is full."""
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
        """See `Addition`."""
        realm = self.rows[0].realm
        return {(realm, lane.key): SendWindowRow(lane.core.epoch, lane.core.epoch_end) for lane in dict(self.kept)}

    def accept(self) -> None:
        """See `Addition`."""
        if self.uploads is not None:
            self.uploads.stored(self.kept)
        in_window = [lane for lane, receipt in self.kept if lane.put(receipt)]
        for lane in dict.fromkeys(in_window):
            lane.added()
        self.rows = ()
        self._wake()

    def refuse(self, error: Exception) -> None:
        """See `Addition`."""
        for lane, receipt in self.kept:
            lane.withdraw(receipt)
        if self.refusals is not None:
            self.refusals.append(error)
        self.error = error
        self._wake()

    def doubt(self, error: Exception) -> None:
        """Fail the caller after a commit timeout, unless it deduplicates by `notes` and so needs the true outcome."""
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
    """The fast path for a direct message with room in its lane. It costs a quarter less than a `LogEntry`."""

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
        """See `Addition`."""
        return {(self.rows[0].realm, self.lane.key): SendWindowRow(self.lane.core.epoch, self.lane.core.epoch_end)}

    def accept(self) -> None:
        """See `Addition`."""
        self.lane.add(self.receipt)
        self.caller.wake()

    def refuse(self, error: Exception) -> None:
        """See `Addition`."""
        self.lane.withdraw(self.receipt)
        self.doubt(error)

    def doubt(self, error: Exception) -> None:
        """See `Addition`."""
        self.error = error
        self.caller.wake()
