"""The rights that each operation needs, written down from the manual and independently of the checks.

`test_matrix.py` lists the operations from the source, and fails until each has a line here. A need is written as
``a|b + c``: the right ``a`` or ``b``, and also ``c``. A bare kind must cover the name that the call uses,
``kind:NAME`` must cover that name, ``kind?`` any name at all, and ``kind=NAME`` must be listed with exactly that name.
"""

ANYONE = ""
NOBODY = "nobody"
"""Only the daemon's owner."""
DESCRIBE = "queue-consume|queue-publish|queue-administer|observe"
PUBLISH, CONSUME, ADMINISTER = "queue-publish", "queue-consume", "queue-administer"

QUEUE_OPERATIONS = {
    **dict.fromkeys(("info", "route", "consumers", "locks", "stats", "floors"), DESCRIBE),
    **dict.fromkeys(("peek", "export", "browse", "dead", "deferred", "schedules", "durables", "set_aside"), CONSUME),
    **dict.fromkeys(("receive", "ack", "invisible", "end_receive", "locate_channel", "create_channel"), CONSUME),
    **dict.fromkeys(("create", "may_create", "delete", "delete_channel", "pause", "resume", "empty"), ADMINISTER),
    "message_size": ADMINISTER,
    **dict.fromkeys(("seek", "retain", "replay", "forget_dead", "expand", "limit", "limit_channel"), ADMINISTER),
    **dict.fromkeys(("cancel_deferred", "reschedule", "delete_schedule", "move", "replace"), ADMINISTER),
    **dict.fromkeys(("serve", "stage", "trail", "copy", "expect_workers"), ADMINISTER),
    **dict.fromkeys(("reset_durable", "delete_durable", "drop_set_aside", "retry_set_aside"), ADMINISTER),
    **dict.fromkeys(("offsets", "columns"), CONSUME),
    **dict.fromkeys(("producer", "submit", "outcomes", "forget_batch", "cancel_batch"), PUBLISH),
    "cancel_any_batch": ADMINISTER,
    "delete_any_batch": ADMINISTER,
    "read_dead": CONSUME,
    **dict.fromkeys(("set_schedule", "adopt_dead"), f"{ADMINISTER} + {PUBLISH}"),
    "list": "queue-consume:>|queue-publish:>|queue-administer:>|observe",
    "read_shard": NOBODY,  # it needs the secret of a move
    "keepers": ANYONE,
    "check_consumers": ANYONE,
}
"""By the tag of the request. Their routes need the same, unless `ROUTES` says otherwise."""

_QUEUE = "/v1/queues/{queue}"
_CHANNEL = _QUEUE + "/channels/{channel}"
_REALM = "/v1/realms/{realm}"

ROUTES = {
    "GET /healthz": ANYONE,
    "GET /readyz": ANYONE,
    "GET /metrics": "metrics|observe",
    **{
        f"GET /v1/{path}": "observe"
        for path in (
            *("status", "limits", "events", "monitor", "monitor/events", "peers", "blocks", "realms", "fields"),
            *("realms/{realm}/members", "realms/{realm}/ledger", "topics", "sessions", "deliveries", "outbox"),
            *("trace", "services", "queues", "queue-hosts", "mqtt/clients"),
        )
    },
    **dict.fromkeys(
        (
            *(f"GET /v1/{path}" for path in ("openapi.json", "config", "tokens")),
            *(f"GET /v1/{store}-backup" for store in ("outbox", "queue", "mqtt")),
            *(f"POST /v1/{path}" for path in ("drain", "shutdown", "peers", "blocks", "tokens", "netcheck", "fields")),
            *(f"DELETE /v1/{path}" for path in ("peers/{peer}", "blocks/{peer}", "tokens/{name}", "losses")),
            *(f"POST /v1/outbox/{verb}" for verb in ("flush", "drop", "replay")),
            f"GET {_REALM}/members/{{peer}}/holdings",
            *(f"POST {_REALM}/{part}" for part in ("invite", "invites", "removals", "epochs", "certificates")),
            *(f"POST {_REALM}/{part}" for part in ("proposals", "authority")),
            *(f"DELETE {_REALM}{part}" for part in ("", "/members/{peer}", "/invites/{invite}")),
            "POST /v1/owner-token",
            "POST /v1/realms",
            "POST /v1/mqtt/end-session",
            "POST /v1/peers/{peer}/ping",
            "POST /v1/trace/start",
            "POST /v1/trace/stop",
            "GET /v1/monitor/live-topics",
            "GET /v1/monitor/values",
            "GET /v1/monitor/topics/{topic}/samples",
            "GET /v1/monitor/messages/{message}/spread",
            "POST /v1/dashboard/logins",
            "DELETE /v1/dashboard/logins",
        ),
        NOBODY,
    ),
    "POST /v1/requests": "request",
    "POST /v1/notifies": "request",
    "POST /v1/deliveries": "request",
    "POST /v1/services/{name}/requests": "request",
    "GET /v1/services/{name}": "request|observe",
    "GET /v1/deliveries/{id}": "request?|publish?|queue-publish?|observe",
    "GET /v1/notifies": "serve",
    "POST /v1/notifies/{id}": "serve?",
    "POST /v1/replies": "serve",
    "POST /v1/replies/{id}": "serve?",
    "DELETE /v1/feeds/{id}": "serve?|subscribe?",
    "POST /v1/streams": "stream",
    "POST /v1/services/{name}/streams": "stream",
    "GET /v1/streams": "serve",
    "POST /v1/streams/{id}/items": "stream?|serve?",
    "GET /v1/streams/{id}/items": "stream?|serve?",
    "GET /v1/streams/{id}": "stream?|serve?",
    "DELETE /v1/streams/{id}": "stream?|serve?",
    "POST /v1/topics/{topic}/messages": "publish",
    "GET /v1/topics/{topic}/messages": "subscribe",
    "POST /v1/subscriptions/flush": "subscribe?",
    "POST /v1/topic-readers/{id}": "subscribe?",
    "GET /v1/topics/{topic}/handle": "subscribe|publish",
    "POST /v1/topics/{topic}/gathers": "publish",
    "POST /v1/answers": "subscribe?",
    "GET /v1/topics/{topic}": "subscribe|publish|observe",
    "GET /v1/topics/{topic}/peers": "subscribe|publish|observe",
    "POST /v1/sessions": "session",
    "POST /v1/sessions/{id}/take": "session",
    "GET /v1/sessions/{id}/presence": "session",
    "POST /v1/sessions/{id}/requests": "session",
    "DELETE /v1/sessions/{id}": "session",
    "POST /v1/sessions/pushes": "serve",
    "POST /v1/sessions/{id}/pushes": "serve",
    "POST /v1/sessions/{id}/responses": "serve",
    "POST /v1/sessions/{id}/end": "serve",
    **{f"GET /v1/trace/{part}": "trace=" for part in ("members", "peers")},
    **{f"POST /v1/trace/members/{verb}": "trace=" for verb in ("start", "stop", "read")},
    **{f"POST {_QUEUE}/{part}": PUBLISH for part in ("messages", "batches", "publishes", "destinations", "outbox")},
    **{f"POST {_QUEUE}/{part}": PUBLISH for part in ("stage", "commit")},
    f"POST {_CHANNEL}": f"{CONSUME}|{ADMINISTER}",
    f"POST {_CHANNEL}/consume": CONSUME,
    f"GET {_QUEUE}/export": CONSUME,
    f"GET {_QUEUE}/hosts": DESCRIBE,
    f"POST {_QUEUE}/channels/{{channel}}/find": CONSUME,
    "POST /v1/queue-consumers/{consumer}/results": "queue-consume?",
    "POST /v1/queue-consumers/{id}/keepalive": "queue-consume?",
}
"""The routes of the control API, for a token."""

LINK_OPERATIONS = {
    **dict.fromkeys(("request", "request_any", "notify", "send"), "request"),
    "clock": ANYONE,
    "reply": "serve?",
    "publish": "publish",
    "publish_batch": "publish",
    "publish_reliably": "publish",
    "receipt": "request?|publish?|queue-publish?|observe",
    "confirm": "subscribe?",
    "handled": "subscribe?",
    "queue_publish": PUBLISH,
    "finish": "queue-consume?",
}
"""The operations of the control link, by tag. Every route also travels as the operation ``route``."""

OWN_NAMES = {
    "$dep2p/answer": (NOBODY, ANYONE),  # it needs the secret of a gather
    "$dep2p/history": (NOBODY, "subscribe"),
    "$dep2p/jobs": (NOBODY, ANYONE),  # it reaches only the jobs that were sent to the caller
    "$dep2p/retained": (NOBODY, "publish"),
    "$dep2p/published": (NOBODY, "subscribe"),
    "$dep2p/published-by": (NOBODY, "subscribe"),
    "$dep2p/viewer": (NOBODY, "publish"),
    "$dep2p/queue": (NOBODY, ANYONE),  # the member's row is "queue outbox"
    "$dep2p/mqtt": (NOBODY, ANYONE),  # the member's rows are "publish as site" and "subscribe as site"
    "$dep2p/network": ("request:$dep2p/network", ANYONE),
    "$dep2p/services": ("request:$dep2p/services", ANYONE),
    "$dep2p/waiting": (NOBODY, ANYONE),  # it reaches only the requests of the caller
    **{name: (f"request:{name}", f"request:{name}|observe") for name in ("$dep2p/nsq", "$dep2p/seen", "$dep2p/vitals")},
}
"""The requests and notifies that nodes handle themselves: the need of a token that sends one, and of a member."""

MEMBER_CALLS = {
    "request": "request",
    "notify": "request",
    "send": "request",
    "stream": "stream",
    "session": "session",
    "offer": "serve",
    "publish": "publish",
    "publish reliably": "publish",
    "publish as site": "publish",
    "subscribe as site": "subscribe",
    "gather": "publish",
    "subscribe": "subscribe",
    "read last values": "subscribe",
    "read history": "subscribe",
    "read durably": "subscribe",
    "trace": "trace",
    "queue publish": PUBLISH,
    "queue outbox": PUBLISH,
    "queue consume": CONSUME,
    "queue host": "queue-host:shop.own",
    "move a durable position": "subscribe + queue-administer:shop.copy",
    "take a queue name": NOBODY,
}
"""What a member does to others, besides `QUEUE_OPERATIONS` and `OWN_NAMES`. Each is a method of `MemberWay`."""

PEER_PROTOCOLS = {
    "auth": (),  # the handshake
    "ledger": (),  # entries are signed by admins
    "tunnel": (),  # carries only the handshakes and encrypted bytes of two members
    "members": (),  # records are signed by their members
    "readers": (),  # so are tables of readers, and a row counts only within its member's rights
    "clock": (),
    "msg": ("request", "notify"),
    "stream": ("stream",),
    "session": ("session",),
    "delivery": ("send", "publish reliably"),
    "mesh": ("publish reliably",),  # see tests/node/delivery/mesh/test_mesh.py
    "parcels": ("publish reliably",),  # a leaf's way: see tests/node/delivery/forwarding/test_forwarding.py
    "pubsub": ("publish", "subscribe"),
    "trace": ("trace",),
    "queue": ("queue publish", "queue consume"),
}
"""The protocols that a node serves to members, with the `MEMBER_CALLS` that use them."""

_NSQ_CLIENT = "queue-publish?|queue-consume?"
NSQ_COMMANDS = {
    **dict.fromkeys(("PUB", "MPUB", "DPUB"), PUBLISH),
    **dict.fromkeys(("SUB", "RDY", "FIN", "REQ", "TOUCH", "CLS"), CONSUME),
    **dict.fromkeys(("IDENTIFY", "AUTH", "NOP"), _NSQ_CLIENT),
}
_NSQ_OBSERVE = "observe|queue-administer:>"
NSQD_ROUTES = {
    "GET /ping": ANYONE,
    **dict.fromkeys(("GET /info", "GET /topics", "GET /nodes", "GET /config/"), _NSQ_OBSERVE),
    "GET /stats": "observe|queue-administer",
    **dict.fromkeys(("GET /lookup", "GET /channels"), DESCRIBE),
    "PUT /config/": "queue-administer:>",
    **dict.fromkeys(("POST /pub", "POST /mpub"), PUBLISH),
    **{
        f"POST /{noun}/{verb}": ADMINISTER
        for noun in ("topic", "channel")
        for verb in ("create", "delete", "empty", "pause", "unpause")
    },
}
NSQLOOKUPD_ROUTES = {
    **{f"GET /{path}": ANYONE for path in ("ping", "info", "lookup", "topics", "channels", "nodes")},
    **{f"POST /{path}": ANYONE for path in ("topic/delete", "topic/tombstone", "channel/delete")},  # they do nothing
    **dict.fromkeys(("POST /topic/create", "POST /channel/create"), ADMINISTER),
}

MQTT_CALLS = {
    "connect": ANYONE,
    **dict.fromkeys(("publish", "retain", "will"), "publish"),
    **dict.fromkeys(("subscribe", "subscribe to all", "share", "read retained"), "subscribe"),
    "take a session": NOBODY,
}
"""Each is a method of `MqttWay`."""

LISTENERS = {
    **{f"[mqtt] {kind}": "mqtt" for kind in ("listen", "tls", "websocket", "websocket_tls")},
    "daemon/http/listeners.py: open_unix": "link",
    "daemon/http/listeners.py: open_port_file": "link",
    "daemon/http/listeners.py: open_probes": "http",  # only two routes, which need no right
    "daemon/http/listeners.py: open_tcp": "http",
    "daemon/http/listeners.py: open_tls": "link",
    "daemon/http/listeners.py: open_dashboard": "dashboard",
    "daemon/http/client_listeners.py: open_client_listeners": "nsq",
    "[nsq] listen": "nsq",
    "[nsq] http": "nsqd",
    "[nsq] https": "nsqd",
    "[nsq] lookup_http": "nsqlookupd",
}
"""The functions that open a listening socket for programs, and the way of `WAYS` that speaks its protocol."""
