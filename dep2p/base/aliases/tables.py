"""The Python names of earlier releases and their successors.

A class is listed by its name today, and has the decorator `dep2p.base.aliases.hooks.has_old_names`. A text such as
``"client:queue_put"`` names code in `dep2p.deprecated`, which is imported at its first use.
"""

from collections.abc import Callable, Mapping
from typing import Final

NAMES: Final[Mapping[str, Mapping[str, str | tuple[str, str]]]] = {
    "dep2p": {
        "Message": "dep2p.TopicMessage",
        "Notice": "dep2p.Notification",
        "RealmStatus": "dep2p.RealmSummary",
        "TopicStatus": "dep2p.TopicSummary",
    },
    "dep2p.client": {
        "Notice": "dep2p.client.Notification",
        "OpenedSession": ("dep2p.client.ClientOpenSession", "client_sessions:OpenedSession"),
        "Published": "dep2p.client.PublishResult",
        "QueueConsumer": ("dep2p.client.ClientMessages", "client_queues:QueueConsumer"),
        "QueueDelivery": ("dep2p.client.ClientQueueMessage", "client_queues:QueueDelivery"),
        "ReceivedQueueMessage": "dep2p.client.ReceivedMessage",
        "ReliablyPublished": "dep2p.client.ClientTopicPublish",
        "Sent": "dep2p.client.ClientReceipt",
        "SessionEvent": ("the sessions of Client.sessions.accept", "client_sessions:SessionEvent"),
        "SessionPush": ("dep2p.client.Push", "client_sessions:SessionPush"),
    },
    "dep2p.gossipsub.signing": {"SigningPolicy": "dep2p.gossipsub.signing.policy.SigningPolicy"},
    "dep2p.spark_analytics.java": {"executor_home": "dep2p.spark_analytics.runtime.java.executor_home"},
    "dep2p.testing.simulator": {"Simulation": "dep2p.testing.simulator.simulator.Simulation"},
}
"""By module: an old name and its successor, or the successor and the code that stands in for the old name."""

_DATA: Final = {"data": "body"}
_TIMEOUT: Final = {"timeout": "timeout_s"}
_KEY: Final = {"order_key": "key"}
_BROKERS: Final = {"elsewhere": "other_brokers"}
_HANDSHAKES: Final = {"handshake_failures_per_address_per_min": "handshake_failures_per_peer_per_min"}

KEYWORDS: Final[Mapping[str, Mapping[str, Mapping[str, str]]]] = {
    "Client": {"broadcast_notify notify publish publish_reliably request send stream": _DATA},
    "IncomingRequest": {"respond": _DATA},
    "Limits": {"__init__": _HANDSHAKES},
    "MessageStream": {"open": _DATA},
    "Messaging": {"broadcast_notify broadcast_request notify request stream": _DATA},
    "Node": {
        "broadcast_notify notify publish publish_reliably send stream": _DATA,
        "broadcast_request request": _DATA | _TIMEOUT,
    },
    "OpenSession": {"request": _DATA},
    "Producer": {"publish": _KEY | _TIMEOUT, "send": _KEY},
    "PubSub": {"publish": _DATA},
    "QueueHandle": {"producer": _BROKERS},  # its other methods pass their options on
    "Queues": {"producer": _BROKERS, "publish publish_many": _KEY | _TIMEOUT},
    "ReliableDelivery": {"send": _DATA},
    "Session": {"bind fill push push_nowait respond": _DATA},
    "SessionRequest": {"after before respond": _DATA},
    "Sessions": {"open start": _DATA | _TIMEOUT},
    "SimpleConsumer": {"receive": {"invisible_duration_s": "invisible_s", "items_max": "count"}},
    "Topic": {"publish": _DATA},
}
"""By class and its methods: old keywords and their successors."""

FUNCTION_KEYWORDS: Final[Mapping[str, Mapping[str, str]]] = {"publish_in": _KEY}


def _in(module: str, **successors: str) -> dict[str, tuple[str, str]]:
    return {name: (successor, f"{module}:{name}") for name, successor in successors.items()}


_ADMIN_CALLS: Final = (
    "bounds config create_token dashboard_link dashboard_logout drain metrics monitor revoke_token shutdown tokens"
)
_ADMIN: Final = {name: f"admin.{name}" for name in _ADMIN_CALLS.split()}

MEMBERS: Final[Mapping[str, Mapping[str, str | tuple[str, str]]]] = {
    "BlockingClient": _ADMIN,
    "Client": {
        "publish_many": "publish_from",
        **_ADMIN,
        **_in(
            "client",
            broadcast="broadcast_request",
            deliveries="outbox.statuses",
            drop_from_outbox="outbox.drop",
            flush_outbox="outbox.flush",
            limits="admin.bounds",
            peer_connect="connect",
            peer_disconnect="disconnect",
            peer_ping="ping",
            realm_invite="invite",
            realm_join="join_realm",
            realm_leave="leave_realm",
            realm_members="members",
            topic="topic_peers",
            trace_start="tracer.start",
            trace_status="tracer.status",
            trace_stop="tracer.stop",
        ),
        **_in(
            "client_queues",
            queue="queues.info",
            queue_ack="queues.simple_consumer(…).ack",
            queue_change_invisible="queues.simple_consumer(…).change_invisible",
            queue_channel_delete="queues.delete_channel",
            queue_consume="queues.consume",
            queue_consumers="queues.consumers",
            queue_create="queues.create",
            queue_dead="queues.dead_letters",
            queue_dead_remove="queues.delete_dead_letters",
            queue_dead_replay="queues.replay",
            queue_delete="queues.delete",
            queue_empty="queues.empty",
            queue_expand="queues.expand",
            queue_export="queues.export",
            queue_locks="queues.locks",
            queue_pause="queues.pause",
            queue_peek="queues.peek",
            queue_put="queues.publish",
            queue_put_many="queues.publish_from",
            queue_receive="queues.simple_consumer(…).receive",
            queue_resume="queues.resume",
            queue_route="queues.route",
        ),
        **_in(
            "client_sessions",
            end_session="sessions.find(…).end",
            open_session="sessions.open",
            push_all_sessions="sessions.push_all",
            push_session="sessions.find(…).push",
            respond_session="sessions.find(…).respond",
            serve_sessions="sessions.accept",
        ),
    },
    "ClientOutbox": {"__call__": ("listing", "client:outbox")},
    "ClientQueues": {"__call__": ("listing", "client_queues:queues")},
    "ClientSessions": {"__call__": ("stats", "client_sessions:sessions")},
    "ClientStream": _DATA,
    "ClientTopicPublish": {"id": ("result.id.hex()", "client:published_id"), "sent_to": "result.sent_to"},
    "ConnectedPeer": {"remote_addr": "addr"},
    "IncomingRequest": {
        **_DATA,
        "deadline_ms": ("deadline_s", "client:deadline_ms"),
        "id": ("respond and fail, which need no id", "client:request_id"),
    },
    "Limits": _HANDSHAKES,
    "MessageStream": {**_DATA, "raise_untold": "raise_unreported"},
    "NodeQueues": {"place": "select", "placed_values": "distributed_values", **_in("node", statistics="info")},
    "Notification": _DATA,
    "PendingSend": {"is_elsewhere": "is_off_partition"},
    "PubSub": _in("node", want_confirmation="Subscription.want_confirmation"),
    "Push": _DATA,
    "Queues": _in("node", dead="dead_letters", forget_dead="delete_dead_letters", is_elsewhere="is_off_partition"),
    "Receipt": _in("node", body_of_try="body", is_whole="body"),
    "ReceivedMessage": _DATA,
    "ReliableDelivery": {
        "limits": "context.limits",
        "start": "context.start",
        **_in("node", messaging="Node.messaging", is_connected="Node.members"),
    },
    "Request": _DATA,
    "Session": _DATA,
    "SessionRequest": _DATA,
    "SimpleConsumer": _in("node", change_invisible_duration="change_invisible"),
    "TopicMessage": _DATA,
    "TopicSummary": {"name": "topic"},
}
"""By class: an old member and its successor, or the successor and the method or property that stands in for it."""

DICTS: Final = frozenset(
    {"Configuration", "DaemonStatus", "MessageInfo", "PeerSummary", "PendingDeletion", "QueueRoute", "QueueSummary"}
    | {"RealmSummary", "TopicSummary"}
)
"""Results that were dictionaries."""

SEQUENCES: Final[Mapping[str, str]] = {
    "ChannelConsumers": "consumers",
    "ChannelLocks": "locks",
    "ConnectedPeer": "realms",
    "QueueExpanded": "added",
}
"""Results that were lists or tuples, and the attribute that has their items now."""

IsOld = Callable[[tuple[object, ...], Mapping[str, object]], bool]


def _lacks(place: int, keyword: str) -> IsOld:
    return lambda args, keywords: (args[place] if len(args) > place else keywords.get(keyword)) is None


_ASK: Final[tuple[IsOld, tuple[str, ...], str]] = (
    lambda args, keywords: "op" in keywords or (bool(args) and isinstance(args[0], str)),
    ("op", "fields"),
    "node:ask",
)

CALLS: Final[Mapping[str, Mapping[str, tuple[IsOld, tuple[str, ...], str]]]] = {
    "Client": {
        "publish_reliably": (lambda _, keywords: "wait_s" in keywords, ("wait_s",), "client:publish_reliably"),
        "send": (lambda _, keywords: "reliable" not in keywords, ("wait_s", "when_full"), "client:send"),
    },
    "LocalQueues": {"ask": _ASK},
    "MemoryHost": {"keep_connected": (_lacks(1, "by"), ("by",), "node:keep_connected")},
    "Queues": {
        "ask": _ASK,
        "empty": (_lacks(1, "channel"), ("channel",), "node:empty"),
        "pause": (_lacks(1, "channel"), ("channel",), "node:pause"),
        "replay": (_lacks(2, "ids"), ("ids",), "node:replay"),
        "resume": (_lacks(1, "channel"), ("channel",), "node:resume"),
    },
}
"""Methods that were called in another way: how to recognise such a call, the parameters that differ, and its code."""

GENERATORS: Final[Mapping[str, str]] = {"Queues": "export"}
"""Methods that were used with ``async for``, and are used with ``async with`` now."""
