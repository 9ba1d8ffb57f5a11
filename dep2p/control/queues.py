"""Requests and replies of the control API about the messages of queues: publishing, deliveries and results.

Administrative requests and replies are the structs of `dep2p.protocols.queues.admin`. Requests are read strictly: an
unknown, misspelt or mistyped field is refused. Replies are read leniently, so that a newer daemon may say more.
"""

from typing import Annotated, Final, Literal

from msgspec import Meta, Struct

from dep2p.base.limits import PRIORITY_MAX
from dep2p.protocols.queues.jobs import ValueForm

TAGS_MAX: Final = 32
DELAY_MAX_S: Final = 10 * 365 * 86_400.0
STAGED_ROWS_MAX: Final = 16_384
RESULTS_MAX: Final = 4_096
"""Results of one call."""
BATCH_ITEMS_MAX: Final = 4_096
"""The most messages that one call publishes atomically."""
PUBLISH_TIMEOUT_MAX_S: Final = 86_400.0

IN_FLIGHT_MAX: Final = 65_536
"""The most messages that one consumer may have in flight."""

Delay = Annotated[float, Meta(ge=0, le=DELAY_MAX_S)]
PublishTimeout = Annotated[float, Meta(ge=0, le=PUBLISH_TIMEOUT_MAX_S)]
Do = Literal["finish", "requeue", "touch", "release", "reject", "late"]
"""The kinds of results for a delivery."""


class NewQueueMessage(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """One message for a queue."""

    body: str
    """In base64, or as text: see ``encoding``."""
    encoding: Literal["base64", "utf-8"] = "base64"
    key: str = ""
    tags: Annotated[tuple[str, ...], Meta(max_length=TAGS_MAX)] = ()
    priority: Annotated[int, Meta(ge=0, le=PRIORITY_MAX)] = 0
    delay_s: Delay = 0.0
    headers: dict[str, object] = {}
    timeout_s: PublishTimeout | None = None
    """Seconds to wait while the queue is full; null: the broker's own bound."""
    dedup_id: str | None = None
    """The publisher's own id of the message: within the queue's ``dedup_window_s`` a repeat is not taken."""


class NewQueueMessages(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """Messages that are published all or none, with the same attributes."""

    bodies: Annotated[tuple[str, ...], Meta(min_length=1, max_length=BATCH_ITEMS_MAX)]
    """Each in base64, or as text: see ``encoding``."""
    encoding: Literal["base64", "utf-8"] = "base64"
    key: str = ""
    tags: Annotated[tuple[str, ...], Meta(max_length=TAGS_MAX)] = ()
    priority: Annotated[int, Meta(ge=0, le=PRIORITY_MAX)] = 0
    delay_s: Delay = 0.0
    headers: dict[str, object] = {}
    timeout_s: PublishTimeout | None = None
    """Seconds to wait while the queue is full; null: the broker's own bound."""


class BatchMessage(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """A message of a batch."""

    body: str
    """In base64, or as text: see ``encoding``."""
    encoding: Literal["base64", "utf-8"] = "base64"
    key: str = ""
    tags: Annotated[tuple[str, ...], Meta(max_length=TAGS_MAX)] = ()
    priority: Annotated[int, Meta(ge=0, le=PRIORITY_MAX)] = 0
    delay_s: Delay = 0.0
    headers: dict[str, object] = {}


class OutboxQueueMessage(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """A message that waits in the outbox until its queue's host has accepted it."""

    message: BatchMessage
    host: str | None = None
    """The member that hosts the queue; null: find it by the queue's name."""
    ttl_s: float | None = None
    """Seconds for which it may wait."""


class NewQueueBatch(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """Messages with their own attributes, published atomically, and only once if they have a sequence number."""

    messages: Annotated[tuple[BatchMessage, ...], Meta(min_length=1, max_length=BATCH_ITEMS_MAX)]
    publisher: Annotated[str, Meta(pattern="^[0-9a-f]{32}$")] | None = None
    """The name of a publisher whose last 64 numbers the queue remembers: a number that comes again is not taken again,
    and gives the ids of the first time."""
    number: Annotated[int, Meta(ge=1, lt=1 << 62)] | None = None
    """The number of the first message, with a ``publisher``; numbers of a publisher rise by at least one a message."""
    destination: str = ""
    """With a ``publisher``, for a queue on several nodes: the destination of the messages (`QueueDestinations`)."""
    timeout_s: PublishTimeout | None = None
    """Seconds to wait while the queue is full, without a publisher; null: the broker's own bound."""


class PublishedBatch(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """All messages of a batch are on disk."""

    ids: tuple[str, ...]
    """16 hex digits each, in the order of the call."""
    off_partition: tuple[str, ...] = ()
    """The ids of those that are in another partition than their key's, whose node was away."""


class FindDestinations(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """A request for the destinations of messages with these keys in a distributed queue."""

    keys: Annotated[tuple[str, ...], Meta(min_length=1, max_length=BATCH_ITEMS_MAX)]
    """The key of each message; empty: none."""
    is_stale: bool = False
    """Whether a destination of an earlier answer has refused its messages."""


class QueueDestinations(Struct, frozen=True, kw_only=True):
    """The destinations of messages, for a `NewQueueBatch` with a publisher."""

    destinations: tuple[str, ...]
    """One for each key, a text that may be kept; empty for a queue on one node."""


_StageName = Annotated[str, Meta(max_length=32)]
_RowCount = Annotated[int, Meta(ge=0, lt=1 << 32)]


class StageRows(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Rows of a task of Spark, which the daemon keeps on disk until their batch is committed."""

    stage: _StageName
    """The name of the batch."""
    task: _StageName = ""
    """The name of this attempt of the task."""
    first: _RowCount = 0
    """How many rows the attempt has sent before these."""
    rows: bytes = b""
    """A MessagePack array of up to 16,384 rows, each ``[order, attributes in CBOR, body]``."""


class StageInfo(Struct, frozen=True, kw_only=True):
    """The daemon that has the staged rows."""

    node: str
    bytes_max: int
    """The size of the rows that fit into one call."""


class CommitStage(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A step of publishing staged rows, sorted by key and order. Repeat it until all are published."""

    stage: _StageName
    tasks: dict[_StageName, _RowCount] = {}
    """The attempts that count, in their order, with their numbers of rows. Without any, the rows are discarded."""
    by_value: bool = False
    """Whether the body breaks ties, in place of the order in which the tasks gave the rows."""
    publisher: Annotated[str, Meta(pattern="^[0-9a-f]{32}$")]
    after: Annotated[int, Meta(ge=0, lt=1 << 62)] = 0
    """The publisher's number before the first row."""


class StageProgress(Struct, frozen=True, kw_only=True):
    """How far a commit has come."""

    published: int | None
    """The rows that the queue has; null if it is unknown which those are."""


class PublishedMessages(Struct, frozen=True, kw_only=True):
    """All messages of one call are on disk."""

    ids: tuple[str, ...]
    """16 hex digits each, in the order of the call."""


class PublishedMessage(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The message is on disk."""

    id: str
    """16 hex digits."""
    off_partition: bool = False
    """Whether it was stored outside its key's partition because that partition's node was unavailable."""
    already: bool = False
    """Whether the queue had already seen the dedup id: it stored nothing, and ``id`` is that of the first message."""


class QueuedMany(Struct, frozen=True, kw_only=True):
    """The messages of one call are on disk."""

    messages: int
    bytes: int
    first_id: str
    """The id of the first message; empty when there were none."""
    last_id: str


class BackupSummary(Struct, frozen=True, kw_only=True):
    """A backup of the embedded store in which every page and every checksum is valid."""

    queues: int
    messages: int
    """Stored messages, finished or not."""
    dead_letters: int
    size_bytes: int
    """The size of the file in bytes."""


class ConsumerOpened(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The first line of a consumer."""

    consumer: str
    """The consumer's name in calls with results."""
    queue: str
    channel: str
    resume: str = ""
    """In an exclusive channel: the ``resume`` parameter with which this consumer gets its partitions back at once."""
    log: int = 0
    """With ``follow``: identifies the copy of a capture. At another copy, the same ids mean other messages."""


class DeliveredMessage(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A further line of a consumer: a message that it holds."""

    id: str
    attempts: int
    published_s: float
    """Unix seconds."""
    timeout_s: float
    """Seconds from its delivery on; then it goes to another consumer."""
    body: bytes
    encoding: Literal["base64"]
    key: str = ""
    tags: tuple[str, ...] = ()
    priority: int = 0
    headers: dict[str, object] = {}
    """The headers in their JSON form."""
    result_bytes_max: int | None = None
    """Only for a job of a batch: the size of the largest ``value`` that its finish may carry."""
    was_sealed: bool = False
    """Whether its broker cannot read its body. The ``reason`` of a result is not sealed, so it must not quote that."""
    late_at_s: float | None = None
    """Only on a control link: its deadline on the daemon's clock. After that, its result is ``late``."""


class ConsumerLoss(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A line of a consumer that asked for losses: it has lost, or is about to lose, messages that it received."""

    loss: Literal["revoked", "connection"]
    """``revoked``: the partition goes to another consumer, or its broker or the daemon is stopping; release those of
    its messages that have not begun.
    ``connection``: the connection to the queue was lost with all messages before this line; they come again."""
    partition: int | None = None
    """The partition that is revoked."""


class MessageResult(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """The result of one delivery."""

    id: str
    """The id of the message."""
    do: Do
    delay_s: Delay | None = None
    """The delay of a requeue. By default it is 1, 10, 100 and 900 s, or none if the attempts or a back-off are
    set, or if the message expires within an hour."""
    reason: str = ""
    """For a finished job of a batch, why it has no ``value``. For a touched one, a failure that its worker retries."""
    value: bytes | None = None
    """The result of a finished job of a batch."""
    form: ValueForm = "bytes"


class SettleMessages(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """The results of deliveries."""

    results: Annotated[tuple[MessageResult, ...], Meta(max_length=RESULTS_MAX)] = ()
    durable: bool = False
    """Whether the reply comes when the results are on disk."""
    max_in_flight: Annotated[int, Meta(ge=0, le=IN_FLIGHT_MAX)] | None = None
    """From now on, before the results: the messages that may be out without a result; 0: no more are delivered."""
    read: Annotated[int, Meta(ge=0)] | None = None
    """The read receipt: the messages of this connection that the program has taken; null: all that were sent."""
    stop: bool = False
    """Whether the program takes no more: messages behind ``read`` go to other consumers without an attempt."""
    check: str | None = None
    """The id of a message that is listed as refused if it is not held. The daemon answers that without its broker."""


class SettledMessages(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The outcome of the results."""

    refused: dict[str, dict[str, object]]
    """By message: the problem of one that is not held any more."""
    timeouts_s: dict[str, float]
    """By message: the seconds that are left, of a touch."""
    is_stopped: bool = False
    """Whether the messages of this connection that had no read receipt went to other consumers."""
