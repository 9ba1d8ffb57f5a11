"""The monitor in the control API: the view of a node that the dashboard, `dep2p top` and `dep2p check` share. Pure.

A row's struct is also the description of its table: each field with a title is a column. Rates are per second, and
None until the monitor has seen two readings. Times are Unix seconds.
"""

from functools import cache
from typing import Annotated, Final, Literal

from msgspec import Meta, convert, field, inspect

from dep2p.control.calls import Call
from dep2p.control.reply import Reply

ROWS_MAX: Final = 200
"""Rows of one page."""

TableName = Literal[
    "peers", "members", "topics", "neighbours", "services", "queues", "channels", "dead-letters", "sessions", "outbox",
    "failed", "streams", "events", "log", "settings", "realms", "invites", "removals", "mqtt", "mqtt-sites",
    "health", "captures", "readers", "backlogs", "rooms", "mqtt-subscriptions",
]  # fmt: skip
AttentionKind = Literal[
    "draining", "store", "cut_off", "disk", "problem", "loop_blocked", "members_down", "limited_relay", "dead_letters",
    "no_consumer", "paused", "failed", "drops", "store_setup", "store_unchecked", "data_loss", "delays", "refusals",
    "queue_twins", "certificate", "relay_full", "stalled_jobs", "token",
]  # fmt: skip
ColumnKind = Literal["text", "code", "peer", "state", "count", "number", "bytes", "byte_rate", "ms", "age", "time"]


def _column(title: str, kind: ColumnKind = "text") -> Meta:
    return Meta(title=title, extra={"kind": kind})


class DurablePlace(Reply, frozen=True, kw_only=True):
    """The arguments with which a call finds a durable name."""

    realm: str
    queue: str
    durable: str
    peer: str | None
    """The member that has the queue; None for this node."""


class Attention(Reply, frozen=True, kw_only=True):
    """A state of the node that needs its operator."""

    kind: str
    """A stable name; docs/reference/check.md lists them."""
    level: Literal["warn", "fail"]
    text: str
    todo: str
    table: TableName
    """The table that shows more."""
    filter: str = ""
    cause: str = ""
    """Tells the findings of one kind apart: the name of a counter, or empty."""
    set_aside: DurablePlace | None = None
    """The durable name whose failed messages it is about, if a copy lists them."""


class MonitorRow(Reply, frozen=True, kw_only=True, tag_field="row", gc=False):
    """A row of a table."""

    key: str
    """Unique in its table, and the same in each view."""


class PeerBoundRow(MonitorRow, frozen=True, kw_only=True):
    """A row about one peer."""

    peer: Annotated[str, _column("Peer", "peer")]
    peer_name: str
    """The member's name; empty when it has none."""


class PeerRow(PeerBoundRow, frozen=True, kw_only=True, tag="peer"):
    """A connected peer."""

    path: Annotated[str, _column("Path", "state")]
    relay: Annotated[str, _column("Relay", "peer")]
    relay_name: str
    rtt_ms: Annotated[float | None, _column("Round trip", "ms")]
    in_bytes_per_s: Annotated[float | None, _column("In", "byte_rate")]
    out_bytes_per_s: Annotated[float | None, _column("Out", "byte_rate")]
    age_s: Annotated[float, _column("Connected", "age")]
    realms: Annotated[str, _column("Realms")]
    addr: Annotated[str, _column("Address", "code")]
    peer_note: str = ""
    """For a former member: "removed from" and the realms."""


class MemberRow(PeerBoundRow, frozen=True, kw_only=True, tag="member"):
    """A member of a realm."""

    realm: Annotated[str, _column("Realm")]
    role: Annotated[str, _column("Role")] = ""
    """Empty in a realm without a ledger."""
    role_note: str = ""
    """Its rights, if they are not those of its role."""
    kind: Annotated[str, _column("Kind")] = ""
    """``hub``, ``leaf`` or ``full``, followed by ``, intermittent`` for a member that comes and goes."""
    state: Annotated[str, _column("State", "state")]
    path: Annotated[str, _column("Path", "state")]
    rtt_ms: Annotated[float | None, _column("Round trip", "ms")]
    last_seen_s: Annotated[float | None, _column("Last seen", "time")]
    services: Annotated[str, _column("Services")]
    fields: Annotated[str, _column("Fields", "code")]
    is_intermittent: bool = False
    is_transient: bool = False
    is_appointed: bool = False
    """Whether the realm's authority has admitted it, so that only the authority can change or remove it."""


class HealthRow(PeerBoundRow, frozen=True, kw_only=True, tag="health"):
    """Another member's last report of its health."""

    realm: Annotated[str, _column("Realm")]
    health: Annotated[str, _column("Health", "state")]
    """``ok``, ``warn``, ``fail``, ``no report``, or ``down`` unless the member is intermittent or transient."""
    findings: Annotated[str, _column("Findings")] = ""
    backlog: Annotated[int | None, _column("Backlog", "count")] = None
    """Reliable messages for readers that were at least a minute behind at the time of the report."""
    backlog_age_s: Annotated[float | None, _column("Oldest", "age")] = None
    version: Annotated[str, _column("Version")] = ""
    report_age_s: Annotated[float | None, _column("Report age", "age")] = None
    """Members report only changes, so an old report of a member that is up still holds."""
    attention: tuple[Attention, ...] = ()


class RealmRow(MonitorRow, frozen=True, kw_only=True, tag="realm"):
    """A joined realm."""

    name: Annotated[str, _column("Realm")]
    kind: Annotated[str, _column("Kind")]
    """``governed``, ``open``, or before the first rotation ``shared secret``."""
    role: Annotated[str, _column("This node is")]
    is_admin: bool
    members_up: Annotated[int, _column("Others up", "count")]
    members_known: Annotated[int, _column("Others", "count")]
    epoch: Annotated[int | None, _column("Epoch", "count")]
    epoch_since_s: Annotated[float | None, _column("Since", "time")]


class InviteRow(MonitorRow, frozen=True, kw_only=True, tag="invite"):
    """An invite of a ledger, without its secret."""

    invite: Annotated[str, _column("Invite", "code")]
    realm: Annotated[str, _column("Realm")]
    state: Annotated[str, _column("State", "state")]
    name: Annotated[str, _column("For")]
    role: Annotated[str, _column("Role")]
    uses_left: Annotated[int, _column("Uses left", "count")]
    expires_s: Annotated[float, _column("Expires", "time")]
    admin: Annotated[str, _column("By", "peer")]
    admin_name: str


class RemovalRow(PeerBoundRow, frozen=True, kw_only=True, tag="removal"):
    """A removed member."""

    realm: Annotated[str, _column("Realm")]
    removed_s: Annotated[float, _column("Removed", "time")]
    admin: Annotated[str, _column("By", "peer")]
    admin_name: str
    reason: Annotated[str, _column("Reason")]


class TopicRow(MonitorRow, frozen=True, kw_only=True, tag="topic"):
    """A joined topic; ``realm`` is empty on the public network."""

    name: Annotated[str, _column("Topic")]
    mqtt_name: str = ""
    """The name as MQTT spells it, if the daemon has a listener."""
    realm: Annotated[str, _column("Realm")]
    in_per_s: Annotated[float | None, _column("In/s", "number")]
    out_per_s: Annotated[float | None, _column("Out/s", "number")]
    peers: Annotated[int, _column("Neighbours", "count")]
    mesh: Annotated[int, _column("Mesh", "count")]
    subscriptions: Annotated[int, _column("Readers here", "count")]
    buffered_items: Annotated[int, _column("Buffered", "count")]


class NeighbourRow(PeerBoundRow, frozen=True, kw_only=True, tag="neighbour"):
    """A neighbour in one topic."""

    link: Annotated[str, _column("Link", "state")]
    score: Annotated[float | None, _column("Score", "number")]
    first_per_s: Annotated[float | None, _column("First copies/s", "number")]
    first: Annotated[int, _column("First copies", "count")]
    """Messages that came from it before any other neighbour."""


class ServiceRow(PeerBoundRow, frozen=True, kw_only=True, tag="service"):
    """A service, as one member offers it."""

    name: Annotated[str, _column("Service")]
    realm: Annotated[str, _column("Realm")]
    state: Annotated[str, _column("State", "state")]
    group: Annotated[str, _column("Group")]
    version: Annotated[str, _column("Version")]
    in_flight: Annotated[int, _column("In flight", "count")]
    time_ms: Annotated[float | None, _column("Answers in", "ms")]
    failures: Annotated[int, _column("Failures", "count")]


class BacklogRow(MonitorRow, frozen=True, kw_only=True, tag="queue"):
    """A queue that this node hosts, summed over its channels; ``realm`` is empty for a queue of this machine."""

    name: Annotated[str, _column("Queue")]
    realm: Annotated[str, _column("Realm")]
    state: Annotated[str, _column("State", "state")]
    waiting: Annotated[int | None, _column("Waiting", "count")] = None
    """None while the queue is not loaded, as are the next ones."""
    in_flight: Annotated[int | None, _column("In flight", "count")] = None
    deferred: Annotated[int | None, _column("Deferred", "count")] = None
    dead: Annotated[int | None, _column("Dead", "count")] = None
    in_per_s: Annotated[float | None, _column("In/s", "number")] = None
    out_per_s: Annotated[float | None, _column("Done/s", "number")] = None
    consumers: Annotated[int | None, _column("Consumers", "count")] = None
    size_bytes: Annotated[int | None, _column("Size", "bytes")] = None
    kept: Annotated[int | None, _column("Kept", "count")] = None
    """Finished messages that are still stored, such as the history of a capture."""
    kept_bytes: Annotated[int | None, _column("Kept size", "bytes")] = None
    state_label: str = ""
    """The word to show in place of ``state``, if any: "capturing", "readers failing" or "channels paused" for a
    capture, and "see its shards" for a distributed queue whose messages are counted only in the rows of its shards."""
    name_note: str = ""
    """For a shard, its distributed queue and that queue's controller: "shard of orders on ann". Else empty."""
    is_distributed: bool = False
    unattended_channels: tuple[str, ...] = ()
    """The channels whose messages wait without a consumer."""
    paused_channels: tuple[str, ...] = ()
    """The channels that were paused individually, and whose messages wait."""
    dead_channels: tuple[str, ...] = ()
    """The channels that have dead letters."""
    is_partial: bool = False
    """In the dashboard, where a distributed queue has the sums of its shards: whether some of them do not answer."""
    is_summed: bool = False
    """In the dashboard: whether this is a shard whose counts are also in the row of its queue."""


class CaptureRow(MonitorRow, frozen=True, kw_only=True, tag="capture"):
    """The history of a capturing queue that this node hosts."""

    name: Annotated[str, _column("Queue")]
    realm: Annotated[str, _column("Realm")]
    topics: Annotated[str, _column("Topics")]
    stored: Annotated[int, _column("Stored", "count")]
    stored_bytes: Annotated[int, _column("Size", "bytes")]
    since_s: Annotated[float | None, _column("Since", "time")]
    readers: Annotated[int, _column("Readers", "count")]
    lag: Annotated[int | None, _column("Largest lag", "count")]
    copies: Annotated[str, _column("Other copies")]
    unconfirmed: Annotated[int, _column("Only here", "count")] = 0
    """The messages that no other copy has confirmed."""
    lag_is_partial: bool = False
    """Whether the lag of some reader may be higher: see `NamedReaderRow`."""


class NamedReaderRow(MonitorRow, frozen=True, kw_only=True, tag="reader"):
    """A durable name or a Spark job that reads a queue of this node."""

    name: Annotated[str, _column("Reader")]
    queue: Annotated[str, _column("Queue")]
    realm: Annotated[str, _column("Realm")]
    kind: Annotated[str, _column("Kind")]
    state: Annotated[str, _column("State", "state")]
    lag: Annotated[int, _column("Lag", "count")]
    set_aside: Annotated[int | None, _column("Set aside", "count")] = None
    """The messages on which a durable name's handler has failed. None for a job."""
    held_keys: Annotated[int | None, _column("Keys waiting", "count")] = None
    """With ``order_by``: how many topics or senders wait for such a message."""
    durable_id: str = ""
    topic: Annotated[str, _column("Topics")] = ""
    peer: Annotated[str, _column("Member", "peer")] = ""
    peer_name: str = ""
    saved_s: Annotated[float | None, _column("Saved", "time")] = None
    lag_is_partial: bool = False
    """Whether ``lag`` counts only among the queue's latest messages. A table shows it with a plus sign."""


class ChannelBacklogRow(MonitorRow, frozen=True, kw_only=True, tag="channel"):
    """A channel of a queue."""

    queue: Annotated[str, _column("Queue")]
    name: Annotated[str, _column("Channel")]
    realm: Annotated[str, _column("Realm")]
    state: Annotated[str, _column("State", "state")]
    waiting: Annotated[int | None, _column("Waiting", "count")]
    """None while the dashboard reads the shards of a distributed queue, as are the next ones."""
    in_flight: Annotated[int | None, _column("In flight", "count")]
    deferred: Annotated[int | None, _column("Deferred", "count")]
    dead: Annotated[int | None, _column("Dead", "count")]
    out_per_s: Annotated[float | None, _column("Done/s", "number")]
    consumers: Annotated[int | None, _column("Consumers", "count")]
    state_label: str = ""
    """The words to show in place of ``state``, if any: "see its shards" for a distributed queue."""
    queue_note: str = ""
    """See ``name_note`` of `BacklogRow`."""
    is_partial: bool = False
    """See `BacklogRow`."""


class SessionRow(PeerBoundRow, frozen=True, kw_only=True, tag="session"):
    """An ordered session."""

    name: Annotated[str, _column("Session")]
    role: Annotated[str, _column("This node is")]
    state: Annotated[str, _column("State", "state")]
    position: Annotated[int, _column("Last push", "count")]
    waiting: Annotated[int, _column("Waiting", "count")]
    resumes: Annotated[int, _column("Resumes", "count")]


class ReliableMessageRow(PeerBoundRow, frozen=True, kw_only=True, tag="reliable"):
    """A reliable message that waits or has failed."""

    name: Annotated[str, _column("Name")]
    realm: Annotated[str, _column("Realm")]
    state: Annotated[str, _column("State", "state")]
    age_s: Annotated[float, _column("Age", "age")]
    expires_in_s: Annotated[float | None, _column("Expires in", "age")] = None
    """None for a failed message, and if it is not known."""
    ttl_s: float | None = None
    """Its time to live, which a replay gets anew."""
    backlog: Annotated[int, _column("Backlog", "count")] = 0
    """How many messages wait for the same reader, from this one on."""
    tries: Annotated[int, _column("Tries", "count")]
    size_bytes: Annotated[int, _column("Size", "bytes")]
    error: Annotated[str, _column("Last error")]
    message_id: str
    may_have_been_taken: bool
    code: str = ""
    """Its `OutcomeCode`."""
    state_label: str = ""
    """The words to show in place of ``state``, if any: "awaits program" for ``delivered``."""


class MemberBacklogRow(PeerBoundRow, frozen=True, kw_only=True, tag="backlog"):
    """All reliable messages that wait for one member or bridge. Of a long backlog, ``outbox`` has only the start."""

    realm: Annotated[str, _column("Realm")]
    waiting: Annotated[int, _column("Waiting", "count")]
    age_s: Annotated[float | None, _column("Oldest", "age")]


class RoomRow(MonitorRow, frozen=True, kw_only=True, tag="room"):
    """A room of a realm's outbox."""

    name: Annotated[str, _column("Room for")]
    realm: Annotated[str, _column("Realm")]
    stored: Annotated[str, _column("Stored")]
    """``on disk``, or ``in memory only``."""
    used_bytes: Annotated[int, _column("Used", "bytes")]
    room_bytes: Annotated[int | None, _column("Of", "bytes")]
    """None if it has no limit."""
    full_percent: Annotated[float | None, _column("Full (%)", "number")]


class StreamRow(PeerBoundRow, frozen=True, kw_only=True, tag="stream"):
    """A stream of a local program; a file in transfer has its name and size."""

    name: Annotated[str, _column("Stream")]
    file: Annotated[str, _column("File")]
    size_bytes: Annotated[int | None, _column("Size", "bytes")]
    sent_bytes: Annotated[int, _column("Sent", "bytes")]
    received_bytes: Annotated[int, _column("Received", "bytes")]
    bytes_per_s: Annotated[float | None, _column("Rate", "byte_rate")]


class NodeEventRow(MonitorRow, frozen=True, kw_only=True, tag="event"):
    """An event of a peer or member."""

    time_s: Annotated[float, _column("Time", "time")]
    kind: Annotated[str, _column("Event")]
    peer: Annotated[str, _column("Peer", "peer")]
    peer_name: str
    fields: Annotated[str, _column("Fields", "code")]


class LogLineRow(MonitorRow, frozen=True, kw_only=True, tag="log"):
    """A line of the daemon's log."""

    time_s: Annotated[float, _column("Time", "time")]
    level: Annotated[str, _column("Level", "state")]
    logger: Annotated[str, _column("Part")]
    message: Annotated[str, _column("Message")]
    fields: Annotated[str, _column("Fields", "code")]


class SettingRow(MonitorRow, frozen=True, kw_only=True, tag="setting"):
    """A setting in effect."""

    name: Annotated[str, _column("Setting", "code")]
    value: Annotated[str, _column("Value", "code")]
    origin: Annotated[str, _column("From")]
    meaning: Annotated[str, _column("Meaning")]


class MqttClientRow(MonitorRow, frozen=True, kw_only=True, tag="mqtt_client"):
    """The session of an MQTT client."""

    name: Annotated[str, _column("Client")]
    state: Annotated[str, _column("State", "state")]
    subscriptions: Annotated[str, _column("Subscriptions", "code")]
    backlog: Annotated[int, _column("Backlog", "count")]
    backlog_bytes: Annotated[int, _column("Size", "bytes")]
    dropped: Annotated[int, _column("Dropped", "count")]
    expires_s: Annotated[float | None, _column("Expires", "time")]
    token: Annotated[str, _column("Token")]
    address: Annotated[str, _column("Address", "code")]


class MqttSubscriptionRow(MonitorRow, frozen=True, kw_only=True, tag="mqtt_subscription"):
    """One filter of an MQTT client."""

    name: Annotated[str, _column("Client")]
    filter: Annotated[str, _column("Filter", "code")]
    state: Annotated[str, _column("State", "state")]
    token: Annotated[str, _column("Token")]


class MqttSiteRow(PeerBoundRow, frozen=True, kw_only=True, tag="mqtt_site"):
    """Another member with an MQTT listener."""

    state: Annotated[str, _column("State", "state")]
    subscriptions: Annotated[str, _column("Subscriptions", "code")]
    backlog: Annotated[int, _column("Backlog", "count")]
    backlog_bytes: Annotated[int, _column("Size", "bytes")]
    dropped: Annotated[int, _column("Dropped", "count")]


AnyRow = (
    PeerRow | MemberRow | TopicRow | NeighbourRow | ServiceRow | BacklogRow | ChannelBacklogRow | SessionRow
    | ReliableMessageRow | StreamRow | NodeEventRow | LogLineRow | SettingRow | RealmRow | InviteRow | RemovalRow
    | MqttClientRow | MqttSiteRow | HealthRow | CaptureRow | NamedReaderRow | MemberBacklogRow | RoomRow
    | MqttSubscriptionRow
)  # fmt: skip


class MonitorColumn(Reply, frozen=True, kw_only=True):
    """A column: the field of the rows that it shows, and how."""

    field: str
    title: str
    kind: ColumnKind


@cache
def columns_of(row: type[MonitorRow]) -> tuple[MonitorColumn, ...]:
    """Return the columns of a table with such rows."""
    info = inspect.type_info(row)
    assert isinstance(info, inspect.StructType)
    return tuple(
        convert({"field": each.name, **each.type.extra_json_schema, **each.type.extra}, MonitorColumn)
        for each in info.fields
        if isinstance(each.type, inspect.Metadata) and each.type.extra and each.type.extra_json_schema
    )


class MonitorQuery(Call, frozen=True, kw_only=True):
    """The part of a node that a view shows besides its overview: one page of one table."""

    table: TableName | None = None
    """None selects only the overview."""
    realm: str | None = None
    """Only rows of the realm of this name; "" for the queues of this machine and the topics of the public network."""
    subject: str = ""
    """The topic for the table ``neighbours``, or the queue for ``channels``; the history is then that topic's or
    queue's. For ``captures``, a topic selects the queues that record it, and for ``mqtt-subscriptions`` a client id
    selects its filters."""
    filter: Annotated[str, Meta(max_length=256)] = ""
    """Words that must all occur in a row's text, ignoring case."""
    sort: str = ""
    """The field name of the column to sort by, with a leading minus for descending order; "" is the table's default
    order."""
    offset: Annotated[int, Meta(ge=0)] = 0
    limit: Annotated[int, Meta(ge=1, le=ROWS_MAX)] = 50
    history: bool = False
    """Whether the view includes the readings of the last 15 minutes."""


class MonitorTable(Reply, frozen=True, kw_only=True):
    """One page of a table."""

    name: TableName
    columns: tuple[MonitorColumn, ...]
    rows: tuple[AnyRow, ...]
    total: int
    matching: int
    """Rows that pass the filter."""
    offset: int
    sort: str
    age_s: float
    """Seconds since the rows were read: a large table is read less often."""


class NodeFigures(Reply, frozen=True, kw_only=True):
    """The node in numbers. Messages are the publishes, requests, notifies and sends of programs, each counted once."""

    peers: int = 0
    relayed: int = 0
    mqtt_connected: int = 0
    mqtt_sessions: int = 0
    members_up: int = 0
    members_known: int = 0
    """A node that shares several realms with this one counts once, here and in ``members_up``."""
    in_per_s: float | None = None
    out_per_s: float | None = None
    in_bytes_per_s: float | None = None
    out_bytes_per_s: float | None = None
    dropped_per_s: float | None = None
    queues: int = 0
    waiting: int = 0
    in_flight: int = 0
    dead: int = 0
    outbox: int = 0
    failed: int = 0
    unconfirmed: int = 0
    """Messages of this node's captures that no other copy has confirmed."""
    cpu_percent: float | None = None
    """Percent of one core."""
    partial_queues: int = 0
    """In the dashboard: the distributed queues with shards that do not answer, and that the counts leave out."""
    unread_queues: int = 0
    """In the dashboard: the distributed queues whose shards are still being asked."""


class MonitorView(Reply, frozen=True, kw_only=True):
    """GET /v1/monitor: the node's health, its rates, and one page of a table."""

    time_s: float
    peer_id: str
    name: str
    """The node's name in its first realm; empty when it has none."""
    version: str
    state: str
    uptime_s: float
    realms: tuple[str, ...]
    figures: NodeFigures
    attention: tuple[Attention, ...]
    """What needs attention, the worst first."""
    table: MonitorTable | None
    history: dict[str, tuple[float | None, ...]]
    """Time series of equal length, keyed by metric name; ``time_s`` holds the timestamps."""
    members_with_findings: int = 0
    """Other members that report a finding; the table ``health`` has them."""
    rights: dict[str, tuple[str, ...]] = field(default_factory=dict[str, tuple[str, ...]])
    """For each realm, the kinds of rights that this node has for at least some names, and ``admin`` if it is one."""
    delivery_ttl_s: float | None = None
    """The time to live of a reliable message that sets none."""
    own_names: dict[str, str] = field(default_factory=dict[str, str])
    """The node's name in each realm."""


class SampledMessage(Reply, frozen=True, kw_only=True):
    """A message of a topic, for a person to look at."""

    id: str
    time_s: float
    sender: str | None
    received_from: str | None
    """None for a message of this node."""
    size_bytes: int
    data: bytes
    """The first 1,024 bytes."""
    topic: str = ""
    sender_name: str = ""
    """The name in the sender's certificate; empty when it has none."""


class TopicSample(Reply, frozen=True, kw_only=True):
    """GET /v1/monitor/topics/{topic}/samples: the newest messages since the sample before."""

    messages: tuple[SampledMessage, ...]
    skipped: int
    """Messages of that time that the sample leaves out."""


class LiveTopic(Reply, frozen=True, kw_only=True):
    """The number of a topic's messages in one report, and the last of them."""

    topic: str
    count: int
    sender: str | None
    sender_name: str
    """The name in the sender's certificate; empty when it has none."""
    size_bytes: int
    data: bytes | None
    """The first 256 bytes; None when the payload is sealed for other roles."""


class LiveTopics(Reply, frozen=True, kw_only=True):
    """GET /v1/monitor/live-topics: the topics that have had messages since the report before."""

    topics: tuple[LiveTopic, ...]
    span_s: float
    """Seconds since the report before."""
    is_complete: bool
    """False when more than 2,000 topics had messages, and the others are left out."""
