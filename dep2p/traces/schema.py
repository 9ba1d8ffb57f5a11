"""The events of a trace, one struct a kind; the shared schema of writer, simulator, importers and analysis.

Every event has ``v`` (schema version), ``node`` (peer id of the writer), ``seq`` (counts from 0 in each run of a node,
so that gaps show), ``t`` (µs since the Unix epoch by the node's own clock) and ``kind``. Ids of messages are bytes
here and base64 in JSON; peers are peer ids as text. A field of one name has one type in all kinds: see `columns`.
Fields may be added within a version; a field that changes its meaning makes a new version.
"""

import types
from typing import Final, Literal, Union, get_args, get_origin, get_type_hints

import msgspec

SCHEMA_VERSION: Final = 1
PUBLIC_REALM: Final = "public"
"""The ``realm`` of events of the public pub/sub network."""
FORWARDED_BY: Final = "forwarded by "
"""With the id of a hub, the reason of a ``received`` message that this hub has kept for a leaf."""
SIMULATION_ENDED: Final = "end of the simulation"
"""The reason of the last ``node_stop`` events of a simulation, which all have the same time and count."""
TRACE_STOPPED: Final = "stopped by "
"""The start of the reason of a ``node_stop`` after which the node runs on without a trace."""
NOT_ACCEPTED: Final = "not accepted"
"""The reason of a discard at a publisher whose call has failed after its `publish` event."""
RESTATED: Final = "restated"
"""The ``reason`` of the events with which a file repeats what earlier files said."""
IDLE: Final = "idle"
"""The ``reason`` of a heartbeat: the node runs, and has nothing else to record."""
STALLED: Final = "stalled"
"""The ``reason`` of the heartbeat after a time in which the node did not run."""
BACKLOGS: Final = "backlogs"
"""The ``reason`` of the event that begins a node's list of backlogs."""
ROUTER: Final = "router"
"""The ``reason`` of the event whose ``name`` lists the parameters of a router."""
DECLINED: Final = "declined"
"""The ``outcome`` of a try at a busy member, after which its caller looks further by itself."""
UNSERVED: Final = "unserved"
"""The ``outcome`` of a call to any member that none has taken. Its ``peer`` is the caller."""
NOT_OFFERED: Final = "not_offered"
"""The ``outcome`` of a request to all members, at one that has no such handler."""
FILE_REFUSALS: Final = ("exists", "no_space", "checksum", "bad_name", "refused", "failed")
"""The outcomes of a stream whose receiver has not taken the file."""
BACKLOGS_MAX: Final = 256
"""The entries of such a list. It has the stuck readers first, and then the longest backlogs."""
BacklogState = Literal["absent", "unhandled", "failing", "hung", "dying", "behind"]
"""The ``reason`` of an entry. The first two are for a member: out of reach, or not. The others are for a reader."""
MQTT_CLIENT: Final = "MQTT client"
"""The start of the ``consumer`` that names an MQTT client."""
HEARTBEAT_S: Final = 60
"""Seconds between the heartbeats of an idle node."""


class TraceEvent(msgspec.Struct, tag_field="kind", omit_defaults=True, gc=False):
    """The fields of all events. ``v``, ``node``, ``seq`` and ``t`` come first, in this order, in every constructor."""

    v: int
    node: str
    seq: int
    t: int


class NetworkEvent(TraceEvent, kw_only=True):
    """An event of one pub/sub network. ``realm``: the realm's id, or `PUBLIC_REALM`; older nodes do not write it."""

    realm: str | None = None


# Publish/subscribe: libp2p's thirteen, with what they lack ------------------------------------------------------------


class PublishEvent(NetworkEvent, tag="publish"):
    """This node published. ``size``: bytes of the payload."""

    msg: bytes
    topic: str
    size: int | None = None
    attrs: dict[str, str] | None = None


class RejectEvent(NetworkEvent, tag="reject"):
    """A message was not taken. ``peer`` sent it; ``reason`` is one of :mod:`dep2p.gossipsub.reasons`."""

    msg: bytes
    topic: str
    peer: str | None
    reason: str
    size: int | None = None
    attrs: dict[str, str] | None = None


class DuplicateEvent(NetworkEvent, tag="duplicate"):
    """A further copy came from ``peer``."""

    msg: bytes
    topic: str
    peer: str | None
    size: int | None = None
    attrs: dict[str, str] | None = None


class DeliverEvent(NetworkEvent, tag="deliver"):
    """A message was received for the first time, and passed validation.

    ``peer`` sent it, and is None if this node published it. ``validation_us`` is None if that time is unknown.
    """

    msg: bytes
    topic: str
    peer: str | None = None
    size: int | None = None
    validation_us: int | None = None
    attrs: dict[str, str] | None = None


class DeliverLocalEvent(NetworkEvent, tag="deliver_local"):
    """This node gave a message of its own to ``readers`` subscriptions of its other programs."""

    msg: bytes
    topic: str
    readers: int
    size: int | None = None
    attrs: dict[str, str] | None = None


class AddPeerEvent(NetworkEvent, tag="add_peer"):
    """The outbound pub/sub stream to the peer is open. ``address``: its IPv4 address or IPv6 /64; not loopback."""

    peer: str
    protocol: str | None = None
    address: str | None = None
    attrs: dict[str, str] | None = None
    reason: str | None = None


class RemovePeerEvent(NetworkEvent, tag="remove_peer"):
    """The outbound pub/sub stream to the peer is closed."""

    peer: str
    reason: str | None = None
    attrs: dict[str, str] | None = None


class MessageRef(msgspec.Struct, omit_defaults=True, gc=False):
    """A message in an RPC."""

    msg: bytes
    topic: str
    size: int | None = None


class OneMessage(msgspec.Struct, array_like=True, gc=False):
    """A list of one message, in JSON. Most RPCs hold one, and a list would be an object more for the collector."""

    only: MessageRef


IHAVE_IDS_MAX: Final = 128
"""Writers keep the IHAVE ids of a received RPC if it has at most this many: they show what a peer does not announce."""


class IHaveRef(msgspec.Struct, omit_defaults=True, gc=False):
    """An IHAVE: the number of ids, and the ids when the writer keeps them."""

    topic: str
    count: int
    msgs: list[bytes] | None = None


class SubscriptionRef(msgspec.Struct, omit_defaults=True, gc=False):
    """A change of interest in an RPC."""

    topic: str
    subscribe: bool


class RpcEvent(NetworkEvent):
    """The fields of the three RPC events: no kind of its own.

    ``message_bytes``: payload bytes of the messages. ``control_bytes``: bytes of the ids and topic names in control
    parts and subscriptions, and 38 for each peer named in a PRUNE. Both are sums over parts, whatever the encoding.
    ``size``: bytes on the wire, when known.
    """

    peer: str
    message_bytes: int = 0
    control_bytes: int = 0
    size: int | None = None
    messages: list[MessageRef] | None = None
    subscriptions: list[SubscriptionRef] | None = None
    ihave: list[IHaveRef] | None = None
    iwant: list[bytes] | None = None
    idontwant: list[bytes] | None = None
    grafts: list[str] | None = None
    prunes: list[str] | None = None
    reason: str | None = None
    attrs: dict[str, str] | None = None


class RecvRpcEvent(RpcEvent, tag="recv_rpc"):
    """An RPC came from ``peer``."""


class SendRpcEvent(RpcEvent, tag="send_rpc"):
    """An RPC was given to the queue of ``peer``."""


class DropRpcEvent(RpcEvent, tag="drop_rpc"):
    """The queue of ``peer`` did not take an RPC; ``reason`` if known."""


class JoinEvent(NetworkEvent, tag="join"):
    """This node subscribed."""

    topic: str
    attrs: dict[str, str] | None = None


class LeaveEvent(NetworkEvent, tag="leave"):
    """This node unsubscribed."""

    topic: str
    attrs: dict[str, str] | None = None


class GraftEvent(NetworkEvent, tag="graft"):
    """``peer`` is now in this node's mesh."""

    peer: str
    topic: str
    attrs: dict[str, str] | None = None


class PruneEvent(NetworkEvent, tag="prune"):
    """``peer`` is no longer in this node's mesh."""

    peer: str
    topic: str
    reason: str | None = None
    attrs: dict[str, str] | None = None


class ReaderEvent(NetworkEvent, tag="reader"):
    """A program's subscription to a topic or pattern is ``open`` or ``closed``, or has met a ``gap`` in history.

    ``consumer``: the subscription's number in the run and the program or task that opened it. ``name``: its group.
    ``side``: ``history``, ``retained``, ``capture`` or ``mqtt`` for a reader that is no plain subscription.
    """

    topic: str
    consumer: str
    state: str
    name: str | None = None
    attrs: dict[str, str] | None = None
    reason: str | None = None
    side: str | None = None


class DiscardEvent(NetworkEvent, tag="discard"):
    """A subscription dropped a message that its program had not read, as when its ``reason`` is ``buffer full``.

    With ``peer``, this node has published the message, and has given up bringing it to the readers there.
    """

    msg: bytes
    topic: str
    consumer: str
    reason: str
    attrs: dict[str, str] | None = None
    peer: str | None = None


# Requests, notifies, streams ------------------------------------------------------------------------------------------


class RequestEvent(TraceEvent, tag="request"):
    """A request ended. ``side``: ``out`` at the requester, ``in`` at the answerer. ``outcome``: ``ok`` or the error."""

    peer: str
    name: str
    side: str
    outcome: str
    duration_us: int
    size: int | None = None
    reply_size: int | None = None
    attempt: int | None = None
    attrs: dict[str, str] | None = None


class NotifyEvent(TraceEvent, tag="notify"):
    """A notify was sent (``out``), handled (``in``) or dropped (``outcome`` says why)."""

    peer: str
    name: str
    side: str
    outcome: str
    size: int | None = None
    attrs: dict[str, str] | None = None


class StreamEvent(TraceEvent, tag="stream"):
    """A stream of an app was opened (``state`` ``open``) or ended (``closed``, ``reset``).

    ``outcome``: how it ended, as for a request; ``cancelled`` if this side has reset it.
    """

    peer: str
    name: str
    side: str
    state: str
    duration_us: int | None = None
    bytes_in: int | None = None
    bytes_out: int | None = None
    reason: str | None = None
    attrs: dict[str, str] | None = None
    outcome: str | None = None


# Delivery, sessions, queues -------------------------------------------------------------------------------------------


class DeliveryEvent(NetworkEvent, tag="delivery"):
    """A reliable message changed its state.

    At the sender: ``created``, ``sending`` (with ``attempt`` from 1), ``acknowledged``, ``failed``, ``expired``,
    ``dropped``, ``left_to_repair``. At the receiver: ``received`` (given to the handler) and ``repeated`` (a copy was
    recognised). ``msg`` is the same at both ends unless a hub forwards it; ``position`` is the number in its id.
    A publish has a ``topic``, and a direct message the ``name`` of its handler. One that has failed or expired has the
    ``code`` of its outcome, beside the ``reason``.
    """

    msg: bytes
    peer: str
    state: str
    topic: str | None = None
    attempt: int | None = None
    position: int | None = None
    size: int | None = None
    reason: str | None = None
    attrs: dict[str, str] | None = None
    name: str | None = None
    code: str | None = None


class HoldEvent(NetworkEvent, tag="hold"):
    """This node keeps a published message. ``msg`` is its id in pub/sub, at its author and at every other holder.

    ``held``: the log keeps it for the reader ``peer``, or without one for readers that are not known yet. That ends
    with ``acknowledged``, ``failed``, ``expired``, ``left_to_repair`` or ``passed_on`` (to another member).
    ``captured``: a ``queue`` has stored it. ``relayed``: the mesh has brought it, from the member in ``reason``.
    ``shared``: it has gone to a subscription group or an MQTT shared subscription that has workers at ``peer``.
    ``pooled``: offline subscribers share one copy of it, and each gets its ``held`` only when it returns.
    An end other than ``acknowledged`` has the ``code`` of its outcome.
    """

    msg: bytes
    topic: str
    state: str
    peer: str | None = None
    reason: str | None = None
    queue: str | None = None
    partition: int | None = None
    position: int | None = None
    attrs: dict[str, str] | None = None
    code: str | None = None


class SessionTraceEvent(TraceEvent, tag="session"):
    """An ordered session changed: ``opened``, ``resumed``, ``lost``, ``reset``, ``closed``, ``failed``, ``skipped``; or
    its pushes went on, some together: ``sent``, ``resent``, ``acknowledged`` (handled by the client's app) at the
    server, ``received`` at the client.

    ``position``: the highest number that this is about. ``count``: how many pushes.
    """

    session: str
    peer: str
    side: str
    state: str
    epoch: int | None = None
    position: int | None = None
    count: int | None = None
    reason: str | None = None
    attrs: dict[str, str] | None = None


class QueueEvent(TraceEvent, tag="queue"):
    """A change of a queue's message.

    ``state``: ``published`` (no channel), ``handed_out`` (with ``attempt`` from 1), ``finished``, ``requeued``,
    ``timed_out``, ``released`` (the attempt does not count), ``rejected``, ``dead``, ``dropped`` (without a dead
    letter), ``expired``. ``position``: the message's number in its queue (partition). ``key``: what its order key
    hashes to, when it has one. ``duration_us``: since it was published, when it is handed out; since it was handed out,
    when its consumer is done with it. ``service_us``: the part of that in which a handler ran, if that is known.
    ``peer``: the worker's member. In ``published``, ``duration_us`` is the delay that was asked for.
    A job of a batch has the batch's ``name``, its ``count`` of jobs, and its own index.
    """

    namespace: str
    queue: str
    state: str
    msg: bytes
    channel: str | None = None
    consumer: str | None = None
    partition: int | None = None
    position: int | None = None
    attempt: int | None = None
    key: str | None = None
    size: int | None = None
    reason: str | None = None
    duration_us: int | None = None
    attrs: dict[str, str] | None = None
    peer: str | None = None
    service_us: int | None = None
    name: str | None = None
    count: int | None = None
    job: int | None = None


# Snapshots ------------------------------------------------------------------------------------------------------------


class PeerScore(msgspec.Struct, omit_defaults=True, gc=False):
    """A peer's score in this node's eyes."""

    peer: str
    score: float


class Depth(msgspec.Struct, omit_defaults=True, gc=False):
    """Messages that wait in one place; ``name`` is ``kind:which``, e.g. ``queue:jobs/mail`` or ``peer:12D3Koo…``."""

    name: str
    items: int
    bytes: int = 0


class PeerRtt(msgspec.Struct, omit_defaults=True, gc=False):
    """The round trip to a peer."""

    peer: str
    rtt_us: int


class MeshEvent(NetworkEvent, tag="mesh"):
    """Snapshot: the whole mesh of a topic; ``known`` is how many peers are subscribed to it."""

    topic: str
    peers: list[str]
    known: int | None = None
    attrs: dict[str, str] | None = None
    reason: str | None = None


class ScoresEvent(TraceEvent, tag="scores"):
    """Snapshot: scores of all peers."""

    scores: list[PeerScore]
    attrs: dict[str, str] | None = None


class DepthsEvent(TraceEvent, tag="depths"):
    """Snapshot: messages that wait in this node.

    With a ``reason`` it is a heartbeat: `IDLE`, `STALLED` for ``duration_us``, or `RESTATED` with the run's ``sample``
    and no depths. Or it is part of a list of backlogs: `BACKLOGS` begins one of ``count`` entries, and each entry has
    a `BacklogState`. Or it is a `ROUTER`. Older readers would count a new kind of event as missing.
    """

    depths: list[Depth]
    attrs: dict[str, str] | None = None
    reason: str | None = None
    duration_us: int | None = None
    sample: float | None = None
    realm: str | None = None
    peer: str | None = None
    topic: str | None = None
    name: str | None = None
    count: int | None = None


class RttsEvent(TraceEvent, tag="rtts"):
    """Snapshot: round trips to peers."""

    rtts: list[PeerRtt]
    attrs: dict[str, str] | None = None


# About the trace itself -----------------------------------------------------------------------------------------------


class NodeStartEvent(TraceEvent, tag="node_start"):
    """A run begins; always its first event. ``version``: of the software. ``sample``: the share of messages whose
    events are written, when it is not all.
    """

    version: str | None = None
    name: str | None = None
    sample: float | None = None
    attrs: dict[str, str] | None = None


class NodeStopEvent(TraceEvent, tag="node_stop"):
    """A run ends in order; always its last event. A run without it was killed. ``count``: at the end of a simulation,
    the events of all its nodes, which tells it from another that ends at the same time.
    """

    reason: str | None = None
    attrs: dict[str, str] | None = None
    count: int | None = None


class RealmEvent(NetworkEvent, tag="realm"):
    """This node is in a realm called ``name``, in which its own name is ``member``. Written again when one changes."""

    name: str
    member: str | None = None
    attrs: dict[str, str] | None = None
    reason: str | None = None


class DroppedEvent(TraceEvent, tag="dropped"):
    """``count`` events were not written since the last such event, because of ``reason``. They took no ``seq``."""

    count: int
    reason: str
    attrs: dict[str, str] | None = None


class ClockEvent(TraceEvent, tag="clock"):
    """The clock of ``peer`` is ahead of this node's by ``offset_us``, give or take ``error_us``.

    ``member``: the peer's name, for members that write no trace of their own. ``duration_us``: of all exchanges.
    """

    peer: str
    offset_us: int
    error_us: int
    attrs: dict[str, str] | None = None
    member: str | None = None
    duration_us: int | None = None


KINDS: Final[dict[str, type[TraceEvent]]] = {
    str(kind.__struct_config__.tag): kind
    for kind in (
        *(
            PublishEvent,
            RejectEvent,
            DuplicateEvent,
            DeliverEvent,
            AddPeerEvent,
            RemovePeerEvent,
            RecvRpcEvent,
            SendRpcEvent,
            DropRpcEvent,
            JoinEvent,
            LeaveEvent,
        ),
        *(
            GraftEvent,
            PruneEvent,
            RequestEvent,
            NotifyEvent,
            StreamEvent,
            DeliveryEvent,
            SessionTraceEvent,
            QueueEvent,
            MeshEvent,
            ScoresEvent,
            DepthsEvent,
            RttsEvent,
        ),
        *(NodeStartEvent, NodeStopEvent, DroppedEvent, ClockEvent),
        # Add new kinds at the end: stored tables hold the indices of kinds in this list.
        *(DeliverLocalEvent, ReaderEvent, DiscardEvent, RealmEvent, HoldEvent),
    )
}
"""All kinds by their names."""


_SQL_TYPES: Final[dict[object, str]] = {
    int: "BIGINT",
    float: "DOUBLE",
    str: "STRING",
    bytes: "STRING",
    bool: "BOOLEAN",
}


def columns() -> dict[str, str]:
    """All fields of all kinds, as SQL types: name → type. Raises ``TypeError`` when two kinds disagree on one."""
    found = {"v": "BIGINT", "node": "STRING", "seq": "BIGINT", "t": "BIGINT", "kind": "STRING"}
    for kind in KINDS.values():
        for name, hint in get_type_hints(kind).items():
            if name.startswith("_"):
                continue
            sql = _sql_type(hint)
            if found.setdefault(name, sql) != sql:
                raise TypeError(f"field {name} is {found[name]} in one kind of event and {sql} in {kind.__name__}")
    return found


def _sql_type(hint: object) -> str:
    if hint in _SQL_TYPES:
        return _SQL_TYPES[hint]
    origin = get_origin(hint)
    if origin in (Union, types.UnionType):
        (inner,) = (part for part in get_args(hint) if part is not type(None))
        return _sql_type(inner)
    if origin is list:
        return f"ARRAY<{_sql_type(get_args(hint)[0])}>"
    if origin is dict:
        key, value = get_args(hint)
        return f"MAP<{_sql_type(key)}, {_sql_type(value)}>"
    fields = ", ".join(
        f"{name}: {_sql_type(of)}" for name, of in get_type_hints(hint).items() if not name.startswith("_")
    )
    return f"STRUCT<{fields}>"
