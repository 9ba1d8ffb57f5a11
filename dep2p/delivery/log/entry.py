"""A message on its way into the log, for all its readers at once."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from types import MappingProxyType

from msgspec import Struct

from dep2p.base.concurrency.wait_queue import Sleeper
from dep2p.delivery.receipts import Receipt, TopicPublish
from dep2p.delivery.sending.sender import LaneUploads, PeerSender
from dep2p.storage.delivery_store import OutboxRow, SendWindowRow


class LogEntry(ABC):
    """A subclass says who reads the message. The log fills in the rest, and the journal sees it as an `Addition`."""

    name: str
    items: int = 1
    """Its messages, which all go to the same lanes. `MessageLog.append` admits only an entry of one."""
    size_bytes: int
    ttl_s: float
    is_long_lived: bool = False
    """Whether the limits treat it so, whatever its time to live."""
    is_from_client: bool = False
    """An MQTT client would only time out, so its message is refused where a program waits for an absent reader."""
    is_expendable: bool = False
    """Whether nobody was told that it is kept. It is in the log only for the order, and on disk only in a backlog."""
    notes: Mapping[tuple[str, str], bytes] = MappingProxyType({})
    may_spend: bool = False
    refusals: list[Exception] | None = None
    """See `Addition`."""
    receipts: Sequence[Receipt] = ()
    """For each message in turn, one for each lane, also for those that were skipped."""
    kept: Sequence[tuple[PeerSender, Receipt]] = ()
    rows: Sequence[OutboxRow] = ()
    """Set until the commit has an outcome."""
    uploads: LaneUploads | None = None
    """Set if it has several copies, which may share a route."""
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
        """Whether the sender waits for this reader while it is slow."""
        return True

    @abstractmethod
    def write(self, lanes: Sequence[PeerSender]) -> list[Receipt]:
        """Return the message for each lane. Called once, at the moment that fixes its place in the order."""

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
        """See `Addition`. A caller with notes waits for the outcome, because it recognises a repetition by them."""
        if not self.notes:
            self.error = error
            self._wake()

    def _wake(self) -> None:
        if (on_stored := self.on_stored) is not None:
            self.on_stored = None
            on_stored()


class AppendedPublishes(Struct):
    """A program's messages that share an entry. They are accepted once it is `LogEntry.stored`."""

    entry: LogEntry
    published: list[TopicPublish]


class SingleEntry(Struct):
    """A direct message that has room. It skips what `LogEntry` does for many readers, a quarter of its cost."""

    lane: PeerSender
    receipt: Receipt
    rows: tuple[OutboxRow, ...]
    caller: Sleeper
    general: LogEntry | None = None
    """What was appended in its place, near a bound."""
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
