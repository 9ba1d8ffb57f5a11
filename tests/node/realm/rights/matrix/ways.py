"""The ways into a node. Each lists its rows, and makes their calls for a holder of rights."""

import json
import math
import struct
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from tempfile import TemporaryDirectory
from typing import NamedTuple, get_args
from urllib.parse import quote, urlencode

import msgspec
import trio

from dep2p import AccessDeniedError, Dep2pError, Lagged, Node, Realm, ServiceNotFoundError
from dep2p.control.link import AnyOp, RouteOp
from dep2p.control.monitor import TableName
from dep2p.daemon.api.app import ControlApp, all_routes
from dep2p.daemon.api.link.over_realm import CONTROL_STREAM, serve_members
from dep2p.daemon.dashboard.gate import DashboardGate
from dep2p.daemon.dashboard.logins import DashboardLogins
from dep2p.daemon.http.client_listeners import ListenerDemands
from dep2p.daemon.http.connection import PIECES_WRITTEN, UPGRADE
from dep2p.daemon.nsq.http import HttpCaller, NsqHttp
from dep2p.daemon.owner_token import OwnerToken
from dep2p.protocols.capture import wire as history
from dep2p.protocols.capture.retained_wire import PrepareValue
from dep2p.protocols.control_link.opening import LINK_PATH, LINK_PROTOCOL
from dep2p.protocols.mqtt.backlog import BacklogEntry
from dep2p.protocols.mqtt.journal import encode_record
from dep2p.protocols.mqtt.packets import MqttMessage
from dep2p.protocols.mqtt.site import SiteInterest, SiteUpdate
from dep2p.protocols.queues.admin import operation_of
from dep2p.protocols.queues.operations.catalog import OPERATIONS
from dep2p.protocols.queues.wire.admin import parse_request
from dep2p.protocols.rights.right_set import RightKind
from dep2p.protocols.traces.collection import TraceAsk
from dep2p.protocols.wire.frame import FINAL, FrameDecoder, FrameType, encode_frame
from dep2p.testing import MemoryNetwork, open_nodes
from tests.daemon.mqtt.logins_setup import password_line
from tests.daemon.mqtt.world import Site
from tests.daemon.nsq.world import NsqWorld
from tests.node.realm.rights.certificates import certify
from tests.node.realm.rights.matrix import needs
from tests.node.realm.rights.matrix.world import (
    CAPTURED,
    CAPTURING,
    NAME,
    OF_QUEUE,
    OF_TOPIC,
    PLAIN,
    REALM,
    TOPIC,
    Outcome,
    on_queue,
)

WAIT_S = 0.3
"""Virtual seconds for which a caller reads a feed."""
_OPEN_SESSION, _SERVED_SESSION = "an open session", "a served session"
_ID = "0000000000000001"


class Row(NamedTuple):
    """One call, and what it needs."""

    name: str
    need: str
    call: Callable
    """Makes the call, and returns its `Outcome`."""
    queue: str = PLAIN
    is_far: bool = False
    """Whether the queue is on another member than the hub."""
    changes_queue: bool = False
    tried_with: str = ""
    """For a slow call that no right allows: `make test-all` makes it only for the holders that meet this need."""


@cache
def _required_fields(kind):
    return [each.encode_name for each in msgspec.structs.fields(kind) if each.required]


def sample(world, kind, queue=PLAIN):
    """Return the required fields of a request, with values that fit this world."""
    values = {
        **{"name": NAME, "accept": NAME, "topic": TOPIC, "queue": queue, "channel": "c", "schedule": "s"},
        "batch": "scan",
        **{"peer": world.far.peer_id, "author": world.far.peer_id, "source": world.far.peer_id, "node": "home"},
        **{"data": "eA==", "body": "eA==", "bodies": ["eA=="], "keys": ["k"], "message": {"body": "eA=="}},
        **{"messages": [{"body": "eA=="}], "parts": [{"topic": TOPIC, "bodies": ["eA=="]}], "consumers": []},
        **{"id": _ID, "ids": [_ID], "consumer": _ID, "handle": "h", "handles": ["h"], "attempt_id": "a"},
        **{"token": "0" * 32, "secret": "0" * 32, "after": "", "to": "start", "timing": {"every_s": 86_400}},
        **{"limits": {}, "stage": "copying", "part": "messages", "low": 0, "partitions": 2, "durable": "none"},
        **{"meta": "eA==", "piece": "eA=="},
        **{"publisher": "0" * 32, "until": dict.fromkeys(("offset", "end", "ahead", "log", "run"), 1)},
    }
    required = kind if isinstance(kind, list) else _required_fields(kind)
    fields = {name: values.get(name, 1) for name in required}
    if "part" in fields:
        fields["after"] = 0
    optional = getattr(kind, "__struct_fields__", ())
    if "all" in optional:
        fields["ids"] = [1]
    if "all_channels" in optional:
        fields["all_channels"] = True
    return fields


def _queue_rows(name, need, call, *, has_far=True):
    """Yield the rows of a call on a queue: on a plain one and on one that captures topics, here and far."""
    changes = not name.startswith("GET ") and need != needs.DESCRIBE
    for queue, is_far in ((PLAIN, False), (CAPTURING, False), *[(CAPTURING, True)] * has_far):
        label = f"{name} on {queue}{' far' * is_far}"
        yield Row(label, on_queue(need, queue), partial(call, queue, is_far), queue, is_far, changes)


def route_needs():
    """Return the need of every route that has one."""
    found = {each.route: needs.QUEUE_OPERATIONS.get(operation_of(kind)) for kind, each in OPERATIONS.items()}
    return {route: need for route, need in found.items() if route and need is not None} | needs.ROUTES


async def call_asgi(app, method, target, body=b"", headers=(), *, wait_s=WAIT_S, seen=None, **scope):
    """Return the status and the body of an answer; of a feed, what comes within ``wait_s``."""
    path, _, query = target.partition("?")
    unread, status, seen = [{"type": "http.request", "body": body}], [0], [] if seen is None else seen

    async def receive():
        return unread.pop() if unread else await trio.sleep_forever()

    async def send(message):
        status[0] = message.get("status", status[0])
        seen.append(message.get("body", b""))

    scope |= {"type": "http", "method": method, "path": path, "raw_path": path.encode(), "query_string": query.encode()}
    scope.setdefault("extensions", {PIECES_WRITTEN: lambda: len(seen)})
    scope["headers"] = [(b"host", b"localhost"), (b"content-length", b"%d" % len(body)), *headers]
    with trio.move_on_after(wait_s):
        await app(scope, receive, send)
    return status[0], b"".join(seen)


class TokenWay:
    def __init__(self, world):
        self.world = world
        self.secret = ""

    async def become(self, rights):
        self.secret = await self.world.token(rights)

    @property
    def bearer(self):
        return [(b"authorization", f"Bearer {self.secret}".encode())]


class HttpWay(TokenWay):
    """A token over HTTP, as at [control] tcp."""

    def __init__(self, world):
        super().__init__(world)
        self.app = ControlApp(world.control, OwnerToken("the owner's token"))
        self.routes = {each.name: each for each in all_routes()}

    async def hold_ids(self):
        """Keep a stream and a consumer of the owner open. Their ids are all that their routes ask for."""
        world, owner = self.world, ControlApp(self.world.control)
        opening = json.dumps({"peer": world.far.peer_id, "name": "held"}).encode()
        stream_id = json.loads((await call_asgi(owner, "POST", "/v1/streams", opening))[1])["id"]
        await world.broker().create("held")
        lines, hold = [], partial(call_asgi, owner, wait_s=math.inf)
        world.nursery.start_soon(hold, "GET", f"/v1/streams/{stream_id}/items")
        world.nursery.start_soon(partial(hold, seen=lines), "POST", f"/v1/queues/held/channels/c/consume?realm={REALM}")
        await trio.sleep(WAIT_S)
        for each in (stream_id, json.loads(b"".join(lines).splitlines()[0])["consumer"]):
            world.secrets[each.encode()] = needs.NOBODY

    async def exchange(self, method, target, body):
        status, seen = await call_asgi(self.app, method, target, body, self.bearer)
        return Outcome(status == 403, seen)

    def rows(self):
        route, found = self.route, route_needs()
        for name, need in found.items():
            if "{queue}" in name:
                yield from _queue_rows(name, need, partial(self.queue_route, name))
            elif name == "POST /v1/queues":
                yield from self._creations()
            else:
                yield Row(name, need, partial(route, name))
        for table in get_args(TableName):
            need = needs.NOBODY if table in ("log", "settings") else "observe"
            yield Row(f"the monitor's table {table}", need, partial(route, "GET /v1/monitor", query={"table": table}))
        for query in ({"last": 1}, {"since_ms": 10**9}, {"durable": "app", "confirm": 0}, {"group": "g"}):
            yield Row(f"subscribe with {query}", "subscribe", partial(route, "GET /v1/topics/{topic}/messages", query))
        reliably = partial(route, "POST /v1/topics/{topic}/messages", body={"reliable": True})
        yield Row("publish reliably", "publish", reliably)
        read = partial(route, "GET /v1/topics/{topic}/messages")
        moves = partial(self.world.moves_position, lambda name: read({"durable": name, "confirm": 0}))
        yield Row("move the owner's durable position", "subscribe + queue-administer:>", moves)
        yield Row("serve sessions", "serve", partial(route, "GET /v1/sessions", {"serve": NAME}))
        for own, (need, _) in needs.OWN_NAMES.items():
            for name in ("POST /v1/requests", "POST /v1/notifies", "POST /v1/deliveries"):
                yield Row(f"{name} for {own}", need, partial(route, name, body=own_message(own)))
            yield Row(f"handle requests for {own}", needs.NOBODY, partial(route, "POST /v1/replies", {}, {"name": own}))
            yield Row(f"handle notifies for {own}", needs.NOBODY, partial(route, "GET /v1/notifies", {"name": own}))

    def _creations(self):
        async def create(name, capture, is_far):
            query = {"realm": REALM} | ({"peer": self.world.far.peer_id} if is_far else {})
            body = json.dumps({"name": name, "options": {"capture": capture} if capture else {}}).encode()
            try:
                return await self.exchange("POST", f"/v1/queues?{urlencode(query)}", body)
            finally:
                if name != CAPTURING:
                    with suppress(Dep2pError):
                        await self.world.broker(is_far).delete(name)

        for is_far in (False, True):
            where, administer = " far" * is_far, needs.ADMINISTER
            yield Row(f"create a queue{where}", administer, partial(create, "shop.new", "", is_far))
            yield Row(f"capture all{where}", f"{administer} + subscribe:>", partial(create, "shop.new", ">", is_far))
            again = partial(create, CAPTURING, CAPTURED, is_far)
            yield Row(f"create a capturing queue that exists{where}", administer, again, CAPTURING)

    async def queue_route(self, name, queue, is_far):
        query = {"realm": REALM}
        if is_far and "peer" in self.routes[name].types.query:
            query["peer"] = self.world.far.peer_id
        body = {"host": self.world.far.peer_id} if is_far and name.endswith("/outbox") else {}
        return await self.route(name, query, body, queue)

    async def route(self, name, query=None, body=None, queue=PLAIN):
        world, route = self.world, self.routes[name]
        method, path = name.split()
        in_path = [part[1:-1] for part in path.split("/") if part.startswith("{")]
        parts = sample(world, in_path, queue) | {"realm": REALM, "message": "00"}
        required = sample(world, [each[:-1] for each in route.types.query if each.endswith("!")])
        fields = {} if route.types.call is None else sample(world, route.types.call, queue) | (body or {})
        fields = {key: value for key, value in fields.items() if key not in in_path}
        content = json.dumps(fields).encode() if route.types.call else b""

        async def exchange(**known):
            target = path.format_map({key: quote(str(value), safe="") for key, value in (parts | known).items()})
            return await self.exchange(method, f"{target}?{urlencode(required | (query or {}))}", content)

        if "/sessions/{id}" not in path:
            return await exchange()
        if needs.ROUTES[name] == "serve":  # the list of sessions shows their ids, so these must be real
            async with world.mallory.sessions.open(world.hub.peer_id, "shop.hub") as session:
                return await exchange(id=session.id)
        opening = json.dumps({"peer": world.far.peer_id, "name": NAME}).encode()
        owner = ControlApp(world.control)
        session_id = json.loads((await call_asgi(owner, "POST", "/v1/sessions", opening))[1])["id"]
        try:
            return await exchange(id=session_id)
        finally:
            await call_asgi(owner, "DELETE", f"/v1/sessions/{session_id}")


def own_body(name):
    if name == "$dep2p/retained":
        return history.encode(PrepareValue(TOPIC, 1))
    if name == "$dep2p/jobs":
        return msgspec.msgpack.encode([128, []])
    if name == "$dep2p/viewer":
        return TOPIC.encode()
    if name == "$dep2p/history":
        return history.encode(history.Open(capture=history.Capture(CAPTURED, False), topic=TOPIC))
    return struct.pack(">QQ", 0, 1) + TOPIC.encode() if name.startswith("$dep2p/published") else b""


def own_message(name):
    return msgspec.to_builtins({"name": name, "data": own_body(name)})


class LinkWay(HttpWay):
    """A token over the control link, as at the socket and at [control] tls. It is the writer of the daemon's end."""

    async def become(self, rights):
        await super().become(rights)
        self._decoder, self._frames, self._came, self._number = FrameDecoder(2**24), [], trio.Event(), 0
        self.app, self._link = ControlApp(self.world.control), None

    async def _open(self):
        links, headers = [], [*self.bearer, (b"upgrade", LINK_PROTOCOL.encode())]
        await call_asgi(self.app, "GET", LINK_PATH, headers=headers, extensions={UPGRADE: links.append})
        [self._link] = links
        self.world.nursery.start_soon(self._link.serve, self, trio.sleep_forever)
        await self._came.wait()  # the welcome

    def put(self, data):
        self._frames += self._decoder.feed(data)
        self._came.set()

    put_now = put

    async def written(self):
        await trio.lowlevel.checkpoint()

    async def ask(self, op):
        if self._link is None:
            await self._open()
        self._number += 1
        self._frames.clear()
        self._link.feed(encode_frame(FrameType.REQUEST, msgspec.msgpack.encode(op), req_id=self._number))
        with trio.move_on_after(WAIT_S):
            while not any(map(self._is_last, self._frames)):
                self._came = trio.Event()
                await self._came.wait()
        self._link.feed(encode_frame(FrameType.CANCEL, b"", req_id=self._number))
        frames = [each for each in self._frames if each.req_id == self._number]
        head = msgspec.msgpack.decode(frames[0].payload) if frames else None
        status = head.get("status") if isinstance(head, dict) else None
        return Outcome(status == 403, b"".join(each.payload for each in frames))

    def _is_last(self, frame):
        return frame.req_id == self._number and (frame.flags & FINAL or frame.type == FrameType.ERROR)

    async def exchange(self, method, target, body):
        return await self.ask(RouteOp(method, target, body))

    def rows(self):
        yield from super().rows()
        for tag, kind in link_operations().items():
            need = needs.LINK_OPERATIONS[tag]
            if "queue" in kind.__struct_fields__:
                yield from _queue_rows(tag, need, partial(self.queue_operation, kind))
                continue
            yield Row(tag, need, partial(self.operation, kind))
            if "name" in kind.__struct_fields__:
                for own, (own_need, _) in needs.OWN_NAMES.items():
                    yield Row(f"{tag} for {own}", own_need, partial(self.operation, kind, name=own))

    async def queue_operation(self, kind, queue, is_far):
        return await self.operation(kind, queue=queue, realm=REALM, peer=self.world.far.peer_id if is_far else None)

    async def operation(self, kind, **fields):
        given = {"op": kind.__struct_config__.tag, **sample(self.world, kind), **fields}
        return await self.ask(msgspec.convert(given, kind))


class OverRealmWay(LinkWay):
    """A token that an admin of the realm brings, as at [control] over_realm."""

    def __init__(self, world):
        super().__init__(world)
        serve_members(world.control, self.app.link_for)

    async def _open(self):
        self._link, (self._unsent, unsent) = self, trio.open_memory_channel(math.inf)
        self.world.nursery.start_soon(self._carry, unsent)
        await self._came.wait()  # the welcome

    def feed(self, data):
        self._unsent.send_nowait(data)

    async def become(self, rights):
        if self.secret:
            self._unsent.close()
        await super().become(rights)

    async def _carry(self, unsent):
        async def read():
            async for item in stream:
                self.put(item)

        opening = self.world.far.stream(self.world.hub.peer_id, CONTROL_STREAM, self.secret.encode())
        async with opening as stream, trio.open_nursery() as nursery:
            assert await stream.receive() == b"ok"
            nursery.start_soon(read)
            async for data in unsent:
                await stream.send(data)
            nursery.cancel_scope.cancel()


def link_operations():
    return {each.__struct_config__.tag: each for each in get_args(AnyOp) if each is not RouteOp}


class DashboardWay(HttpWay):
    """A token at the dashboard's listener, where only a login counts."""

    def __init__(self, world):
        super().__init__(world)
        config = world.control.config
        logins = DashboardLogins(config.data_dir / "dashboard.json", 60)
        self.app = DashboardGate(ControlApp(world.control), logins, config.dashboard, {}, world.control.counts, "hub")

    def rows(self):
        return [Row(name, needs.NOBODY, partial(self.route, name)) for name in self.routes if "sessions/" not in name]

    async def exchange(self, method, target, body):
        status, seen = await call_asgi(self.app, method, target, body, self.bearer)
        return Outcome(status == 401, seen)


class NsqWay(TokenWay):
    """A token in NSQ's TCP protocol."""

    def rows(self):
        for verb, need in needs.NSQ_COMMANDS.items():
            if "?" in need:
                yield Row(verb, need, partial(self.command, verb, PLAIN, False))
            else:
                yield from _queue_rows(verb, need, partial(self.command, verb), has_far=False)

    async def command(self, verb, queue, _is_far):
        client = await NsqWorld(self.world.nsq, self.world.nursery).client(demands=ListenerDemands(token=True))
        lines = {
            "PUB": [(f"PUB {queue}", b"x")],
            "DPUB": [(f"DPUB {queue} 1", b"x")],
            "MPUB": [(f"MPUB {queue}", struct.pack(">ii", 1, 1) + b"x")],
            "IDENTIFY": [("IDENTIFY", b"{}")],
            "AUTH": [],
            "NOP": [("NOP",)],
        }.get(verb)
        if lines is None:
            last = {"SUB": "RDY 1", "RDY": "RDY 1", "REQ": f"REQ {_ID} 0", "CLS": "CLS"}.get(verb, f"{verb} {_ID}")
            lines = [(f"SUB {queue} c",), (last,)]
        seen = b""
        async with client.stream:
            for line in [("AUTH", self.secret.encode()), *lines]:
                await client.send(*line)
            with trio.move_on_after(WAIT_S):
                while frame := await client.frame():
                    seen += frame.data
        return Outcome(b"E_UNAUTHORIZED" in seen, seen)


class NsqdWay(TokenWay):
    """A token at nsqd's HTTP API."""

    table, is_at_lookupd = needs.NSQD_ROUTES, False

    def rows(self):
        for name, need in self.table.items():
            yield from _queue_rows(name, need, partial(self.route, name), has_far=False)

    async def route(self, name, queue, _is_far):
        caller = HttpCaller(demands=ListenerDemands(token=True), is_at_lookupd=self.is_at_lookupd)
        method, path = name.split()
        app = partial(NsqHttp(self.world.nsq), caller=caller)
        status, seen = await call_asgi(app, method, f"{path}?topic={queue}&channel=c", b"x", self.bearer)
        return Outcome(status == 403, seen)


class NsqlookupdWay(NsqdWay):
    """A token at nsqlookupd's HTTP API."""

    table, is_at_lookupd = needs.NSQLOOKUPD_ROUTES, True


_MQTT_TOPIC = TOPIC.replace(".", "/")


def _mqtt_site(world, **settings):
    return Site(world.hub, tokens=world.control.tokens, **settings).running()


class MqttWay(TokenWay):
    """A token as an MQTT client's password. A call returns what it or the owner has seen, if anything."""

    def rows(self):
        for name, need in needs.MQTT_CALLS.items():
            call = getattr(self, name.replace(" ", "_"))
            yield Row(name, need, partial(self._outcome, call))
            yield Row(f"{name} as a user", need, partial(self._outcome_of_user, call))

    async def become(self, rights):
        await super().become(rights)
        self.acl = "user owner\ntopic #\nuser device\n"
        for kind, access in ((RightKind.PUBLISH, "write"), (RightKind.SUBSCRIBE, "read")):
            for pattern in rights.within(kind, ">"):
                self.acl += f"topic {access} {pattern.translate(str.maketrans('./*>', '/.+#'))}\n"

    async def _outcome_of_user(self, call):
        """The same rights, from a password file and an ACL file."""
        with TemporaryDirectory() as directory:
            files = {"password_file": f"{directory}/passwords", "acl_file": f"{directory}/acl"}
            await trio.Path(files["password_file"]).write_text(password_line("owner") + password_line("device"))
            await trio.Path(files["acl_file"]).write_text(self.acl)
            return await self._outcome(call, "pw", **files)

    async def _outcome(self, call, password="", **settings):
        async with _mqtt_site(self.world, **settings) as site:
            self.owner = await site.connect("owner", user="owner", password=password)
            self.login = partial(site.connect, user="device", password=password or self.secret)
            await self.owner.publish(_MQTT_TOPIC, b"", retain=True)
            await self.owner.subscribe(_MQTT_TOPIC)
            seen = await call()
        return Outcome(not seen, repr(seen).encode())

    async def connect(self):
        return (await self.login()).reason == 0

    async def take_a_session(self):
        return (await self.login("owner")).reason == 0

    async def publish(self):
        await (await self.login()).publish(_MQTT_TOPIC, b"x", 1)
        return await self.owner.payloads()

    async def retain(self):
        await (await self.login()).publish(_MQTT_TOPIC, b"x", 1, retain=True)
        return self.world.hub.services().retained.current(TOPIC)

    async def will(self):
        await (await self.login(will=(_MQTT_TOPIC, b"x"))).drop()
        return await self.owner.payloads()

    async def subscribe(self, text=_MQTT_TOPIC):
        await (client := await self.login()).subscribe(text)
        await self.owner.publish(_MQTT_TOPIC, OF_TOPIC, 1)
        return await client.payloads()

    async def subscribe_to_all(self):
        return await self.subscribe("#")

    async def share(self):
        return await self.subscribe(f"$share/g/{_MQTT_TOPIC}")

    async def read_retained(self):
        await self.owner.publish(_MQTT_TOPIC, OF_TOPIC, 1, retain=True)
        await (client := await self.login()).subscribe("#")
        return [each for each in await client.payloads() if each == OF_TOPIC]


class MemberWay:
    """A member's certificate. A call returns what it has seen, or None if it had no effect."""

    def __init__(self, world):
        self.world, self.node, self.hub = world, world.mallory, world.hub.peer_id
        self.node.on_request("shop.offer", group="all")(self._answer)

    async def _answer(self, request):
        return request.body

    async def become(self, rights):
        self._rights = str(rights)
        certify(self.node, self._rights, at=[self.world.hub, self.world.far])
        await trio.sleep(4)

    def rows(self):
        for name, need in needs.MEMBER_CALLS.items():
            call = getattr(self, name.replace(" ", "_"))
            if need in (needs.PUBLISH, needs.CONSUME):
                yield from _queue_rows(name, need, partial(self._on_queue, call), has_far=False)
            elif call == self.take_a_queue_name:
                yield Row(name, need, partial(self._outcome, call), tried_with=needs.MEMBER_CALLS["queue host"])
            else:
                yield Row(name, need, partial(self._outcome, call))
        for name, (_, need) in needs.OWN_NAMES.items():
            yield Row(name, need, partial(self._outcome, self._own_request, name))
        for kind in OPERATIONS:
            tag = operation_of(kind)
            call = partial(self._on_queue, partial(self._operate, kind))
            yield from _queue_rows(tag, needs.QUEUE_OPERATIONS[tag], call, has_far=False)
        yield Row("capture all", f"{needs.ADMINISTER} + subscribe:>", partial(self._outcome, self._capture_all))

    async def _update_site(self, **fields):
        await self.node.request(self.hub, "$dep2p/mqtt", encode_record(SiteUpdate(1, 1, 1, 0.0, **fields)))

    async def publish_as_site(self):
        async with _mqtt_site(self.world) as site:
            await (client := await site.connect()).subscribe(_MQTT_TOPIC, 0x21)
            await self._update_site(entries=[(1, BacklogEntry(MqttMessage(_MQTT_TOPIC.encode(), b"x", 1), 1))])
            return await client.payloads() or None

    async def subscribe_as_site(self):
        async with _mqtt_site(self.world) as site:
            await self._update_site(interest=SiteInterest([">"], {"$share/g/#": 1}))
            await (await site.connect()).publish(_MQTT_TOPIC, b"x", 1)
            return site.server.sites()[0].backlog or None

    async def move_a_durable_position(self):
        async def read(name):
            with suppress(Dep2pError), trio.move_on_after(2):
                async with self.node.subscribe(TOPIC, durable=name) as messages:
                    async for _ in messages:
                        pass

        return None if (await self.world.moves_position(read)).is_denied else True

    async def take_a_queue_name(self):
        """The hub must go down for this, so it has nodes of its own."""
        network, realm = MemoryNetwork(), Realm.generate(REALM)
        async with open_nodes(2, realm=realm, network=network) as (producer, mallory):
            host, known = network.host(), producer.listen_addrs()
            with trio.CancelScope() as crash:
                async with Node.open(realm, host=host, identity=host.identity, bootstrap=known, outbox="memory") as hub:
                    certify(mallory, self._rights, at=[hub, producer])
                    for node in (hub, mallory):
                        await node.queues.of(REALM).create(PLAIN)
                        await trio.sleep(8)
                        with suppress(Dep2pError):
                            await producer.queues.find(PLAIN)
                    crash.cancel()
                    await trio.sleep_forever()
            network.remove(host.peer_id)
            await trio.sleep(70)  # until the hub counts as down
            with suppress(Dep2pError), trio.move_on_after(10):
                await (await producer.queues.find(PLAIN)).publish(PLAIN, OF_QUEUE)
            return await mallory.queues.of(REALM).peek(PLAIN) or None

    async def _on_queue(self, call, queue, _is_far):
        return await self._outcome(call, queue)

    async def _outcome(self, call, *arguments):
        seen = None
        try:
            with trio.move_on_after(300):
                seen = await call(*arguments)
        except (Dep2pError, ValueError) as error:
            is_denied = isinstance(error, AccessDeniedError | ServiceNotFoundError) or "lacks the right" in str(error)
            return Outcome(is_denied, str(error).encode())
        return Outcome(True) if seen is None else Outcome(False, repr(seen).encode())

    async def _operate(self, kind, queue):
        fields = sample(self.world, kind, queue)
        request = parse_request({"op": operation_of(kind), **fields})
        return await self.node.queues.at(self.hub).ask(request)

    async def _capture_all(self):
        made = await self.node.queues.at(self.hub).create("shop.new", {"capture": ">"})
        await self.world.broker().delete("shop.new")
        return made

    async def _own_request(self, name):
        return await self.node.request(self.hub, name, own_body(name))

    async def request(self):
        return await self.node.request(self.hub, "shop.hub", b"x")

    async def notify(self):
        self.world.notes.clear()
        await self.node.notify(self.hub, "shop.hub", b"x")
        await trio.sleep(WAIT_S)
        return self.world.notes or None

    async def send(self):
        return [await (await self.node.delivery().send(self.hub, "shop.hub", b"x")).wait()]

    async def stream(self):
        async with self.node.stream(self.hub, "shop.hub") as stream:
            return [item async for item in stream]

    async def session(self):
        async with self.node.sessions.open(self.hub, "shop.hub"):
            return True

    async def offer(self):
        return await self.world.hub.request_any("shop.offer", b"x", timeout_s=WAIT_S)

    async def _hub_hears(self, send):
        async with self.world.hub.subscribe(TOPIC) as messages:
            await trio.sleep(WAIT_S)
            await send()
            with trio.move_on_after(WAIT_S):
                heard = await anext(messages)
                if isinstance(heard, Lagged):  # for what was denied under earlier rights
                    heard = await anext(messages)
                return heard.sender
        return None

    async def publish(self):
        return await self._hub_hears(partial(self.node.publish, TOPIC, b"x", on_no_peers="ok"))

    async def publish_reliably(self):
        return await self._hub_hears(partial(self.node.publish_reliably, TOPIC, b"x", critical_peers=[self.hub]))

    async def gather(self):
        async def ask():
            async with self.node.gather(TOPIC, b"x", timeout_s=WAIT_S) as answers:
                return [each async for each in answers]

        return await self._hub_hears(ask)

    async def subscribe(self, **start):
        async with self.node.subscribe(TOPIC, **start) as messages:
            await trio.sleep(WAIT_S)
            await self.world.hub.publish(TOPIC, OF_TOPIC, on_no_peers="ok")
            with trio.move_on_after(WAIT_S):
                return [await anext(messages)]
        return None

    async def read_last_values(self):
        return await self.subscribe(last=True)

    async def read_history(self):
        return await self.subscribe(since_s=3_600)

    async def read_durably(self):
        return await self.subscribe(durable="mine")

    async def trace(self):
        members = await self.node.services(REALM).traces.ask_all(TraceAsk(op="status"))
        return [each for each in members if each.peer == self.hub and each.state != "denied"] or None

    async def queue_publish(self, queue):
        return await self.node.queues.at(self.hub).publish(queue, b"x")

    async def queue_outbox(self, queue):
        return [await (await self.node.queues.send(queue, b"x", host=self.hub)).wait()]

    async def queue_consume(self, queue):
        async with self.node.queues.at(self.hub).consume(queue, "c") as messages:
            return (await anext(messages)).body

    async def queue_host(self):
        await self.node.queues.of(REALM).create("shop.own")
        return await self.world.hub.queues.at(self.node.peer_id).publish("shop.own", OF_QUEUE[::-1])


WAYS = {
    "certificate": MemberWay,
    "http": HttpWay,
    "link": LinkWay,
    "over-realm": OverRealmWay,
    "dashboard": DashboardWay,
    "mqtt": MqttWay,
    "nsq": NsqWay,
    "nsqd": NsqdWay,
    "nsqlookupd": NsqlookupdWay,
}
