"""The figures of a report: types of the objects in ``summary.json``, field by field in docs/reference/traces.md."""

from typing import Final, Literal, NotRequired, TypedDict

Histogram = dict[str, float]
"""``n``, ``p50``, ``p90``, ``p99`` and ``max``; ``mean`` for latencies. All but ``n`` in ms."""


class TopicFigures(TypedDict):
    """How messages of one topic spread."""

    topic: str
    realm: str | None
    messages: int
    published_untraced: int
    local_deliveries: int
    deliveries: int
    expected: int
    reliability: float | None
    missing_deliveries: int
    waiting_deliveries: int
    waited_deliveries: int
    longest_wait_ms: float | None
    unknown_deliveries: int
    inferred_deliveries: int
    dropped_by_subscribers: int
    repeated_deliveries: int
    worst_message: float | None
    latency_ms: Histogram | None
    coverage_ms: dict[str, float | None]
    hops_mean: float | None
    hops_max: int | None
    hops_unknown: int
    last_delivery_hops_mean: float | None
    branching: float | None
    duplicates_per_delivery: float | None
    rmr: float | None
    iwant_recovered: float | None
    validation_ms: Histogram | None
    rejects: int
    duplicate_bytes: int


class MeshFigures(TypedDict):
    """The mesh of one topic."""

    topic: str
    degree_mean: float
    degree_lowest: int
    degree_highest: int
    one_way: float | None
    changes_per_node_minute: float
    session_s: dict[str, float] | None
    snapshots: int
    snapshots_differing: int
    islands_most: int | None


class RpcFigures(TypedDict):
    """RPCs of all nodes together."""

    sent: int
    received: int
    dropped: int
    drop_ratio: float | None
    message_bytes: int
    control_bytes: int
    control_overhead: float | None
    ihave_ids: int
    iwant_ids: int
    iwant_per_ihave: float | None
    idontwant_sent: int
    idontwant_answered: int
    idontwant_obeyed: float | None
    late_copies: int


class DeliveryFigures(TypedDict):
    """Reliable messages of all nodes together."""

    messages: int
    acknowledged: int
    lost: int
    failed: int
    expired: int
    dropped: int
    under_way: int
    retries: int
    retried: int
    ack_ms: Histogram | None
    loss: float | None
    received: int
    repeated: int
    reordered: int


class QueueFigures(TypedDict):
    """One channel of a queue at its broker; ``channel`` is empty if none has handed out a message.

    ``messages`` counts those that have an event in the channel. ``waiting``: published, and not ended there.
    """

    namespace: str
    queue: str
    channel: str
    broker: str
    published: int
    waiting: int
    messages: int
    finished: int
    redelivered: int
    hand_outs: int
    timeouts: int
    requeues: int
    dead: int
    expired: int
    rejected: int
    redelivered_share: float | None
    wait_ms: Histogram | None
    service_ms: Histogram | None
    order_violations: int


class WorkerFigures(TypedDict):
    """One member's work on a channel, or on the service ``name``. ``typical_ms`` is a geometric mean."""

    namespace: str
    queue: str
    channel: str
    name: str
    node: str
    finished: int
    failed: int
    typical_ms: float | None
    longest_ms: float | None


class SlowJobFigures(TypedDict):
    """A job, by its index in its batch, and the member that finished it."""

    job: int
    node: str | None
    service_ms: float


class BatchFigures(TypedDict):
    """A batch of jobs. It lasts from the publish of its first job to the last event of any."""

    namespace: str
    queue: str
    name: str
    jobs: int
    finished: int
    duration_ms: float
    slowest: list[SlowJobFigures]


class BacklogFigures(TypedDict):
    """Messages that wait at the end: at ``node`` for the member ``peer``, or for a reader of ``node``."""

    node: str
    peer: str | None
    topic: str
    name: str
    state: str
    messages: int
    age_s: float


class RequestFigures(TypedDict):
    """Requests under one name, at one side (``in`` or ``out``)."""

    name: str
    side: str
    requests: int
    failed: int
    duration_ms: Histogram | None


class StreamFigures(TypedDict):
    """Streams under one name, at one side, in one state."""

    name: str
    side: str
    state: str
    streams: int
    bytes_in: int
    bytes_out: int
    mean_us: float


class NotifyFigures(TypedDict):
    """Notifies under one name, at one side, with one outcome."""

    name: str
    side: str
    outcome: str
    notifies: int
    bytes: int


class DepthFigures(TypedDict):
    """Messages that waited in one place of a node: the most, and those in the last step that has a snapshot of it."""

    node: str
    name: str
    items_max: int
    bytes_max: int
    items_last: int


class RoundTripFigures(TypedDict):
    """Round trips to one peer, as all others measured them."""

    peer: str
    readings: int
    p50_ms: float
    p99_ms: float


class InputFigures(TypedDict):
    """The input of a report. ``outliers``: values replaced or ignored. ``unknown``: open questions, with reasons."""

    files: int
    files_left_out: int
    lines_left_out: int
    outliers: int
    untraced_peers: int
    selection: str
    unknown: list[str]


class SessionFigures(TypedDict):
    """How often sessions came into a state, and how many pushes were skipped or sent again then."""

    times: int
    items: int


class PushFigures(TypedDict):
    """Times from the sending of a push to its receipt."""

    latency_ms: Histogram | None


class Estimate(TypedDict):
    """A count of all messages, estimated from a sample. The true one is within ``error`` of it in 95 % of samples."""

    count: int
    error: NotRequired[int]


class TopicEstimate(Estimate):
    """The messages of one topic."""

    topic: str


class Estimates(TypedDict):
    """Estimates of the counts of all messages, from a sample with a ``share`` of them. A count of zero is left out."""

    share: float
    messages: NotRequired[Estimate]
    reliable_messages: NotRequired[Estimate]
    queued_messages: NotRequired[Estimate]
    deliveries: NotRequired[Estimate]
    duplicates: NotRequired[Estimate]
    topics: list[TopicEstimate]


EstimateName = Literal["messages", "reliable_messages", "queued_messages", "deliveries", "duplicates"]
ESTIMATE_NAMES: Final[tuple[EstimateName, ...]] = (
    *("messages", "reliable_messages", "queued_messages"),
    *("deliveries", "duplicates"),
)


class AppFigures(TypedDict):
    """Reliable delivery, queues, requests, streams and sessions; and the user's own queries."""

    delivery: NotRequired[DeliveryFigures]
    queues: list[QueueFigures]
    workers: list[WorkerFigures]
    batches: list[BatchFigures]
    backlogs: list[BacklogFigures]
    unhandled_messages: int
    requests: list[RequestFigures]
    streams: list[StreamFigures]
    notifies: list[NotifyFigures]
    pushes: PushFigures
    sessions: dict[str, SessionFigures]
    query: NotRequired[dict[str, list[dict[str, str | float]]]]
    query_rows: NotRequired[dict[str, int]]


class Figures(AppFigures):
    """``summary.json``. Times of the trace in µs since 1970."""

    schema: int
    from_us: int
    to_us: int
    seconds: float
    events: int
    nodes: int
    runs: int
    missing_events: int
    sample: float
    settle_s: float
    clocks_corrected: int
    topics: list[TopicFigures]
    mesh: list[MeshFigures]
    rpcs: RpcFigures | None
    findings: dict[str, int]
    input: InputFigures
    depths: list[DepthFigures]
    round_trips: list[RoundTripFigures]
    estimated: Estimates | None
