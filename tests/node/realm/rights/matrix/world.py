"""Three members in memory, and the secrets that their rights guard.

The hub has the control API and the NSQ server. ``far`` is another broker and server. Mallory's node ignores its own
certificate, so only the checks of the others hold it back.
"""

import base64
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import NamedTuple
from unittest import mock

import trio

from dep2p import Dep2pError, Node
from dep2p.config.loader import load_config
from dep2p.daemon.api.context import Control, open_control
from dep2p.daemon.nsq.server import NsqServer
from dep2p.daemon.vitals import serve_seen, serve_vitals
from dep2p.node.messaging.service import Messaging
from dep2p.protocols.rights.right_set import RightKind, RightSet
from dep2p.testing import MemoryNetwork, open_nodes

REALM = "test"
NAME, TOPIC, CAPTURED = "shop.call", "shop.pay.june", "shop.pay.>"
PLAIN, CAPTURING = "shop.jobs", "shop.copy"
"""The queues that the hub and ``far`` both have."""
OF_TOPIC, OF_QUEUE, OF_OUTBOX = b"the salary of Ann", b"the order of Bob", b"the letter to Cat"


def holds(rights, need, queue=PLAIN):
    """Return whether the rights meet a need, as `needs.py` writes them."""

    def has(text):
        if text == "nobody":
            return False
        if "=" in text:
            return text.replace("=", ":").rstrip(":") in rights.to_wire()
        word, _, name = text.rstrip("?").partition(":")
        usual = queue if word.startswith("queue") else TOPIC if word in ("publish", "subscribe") else NAME
        return rights.allows_some(RightKind(word)) if "?" in text else rights.allows(RightKind(word), name or usual)

    return all(any(map(has, clause.split("|"))) for clause in filter(None, need.split(" + ")))


def on_queue(need, queue):
    """Return the need for that queue. One that captures topics is a way to read them, and to write their history."""
    if queue != CAPTURING:
        return need
    for clause in need.split(" + "):
        kinds = clause.split("|")
        if topic_right := {"queue-consume": "subscribe", "queue-publish": "publish"}.get(kinds[0]):
            if "observe" not in kinds:
                need += f" + {topic_right}:{CAPTURED}|" + "|".join(f"{kind}={queue}" for kind in kinds)
    return need


class Outcome(NamedTuple):
    is_denied: bool
    seen: bytes = b""
    """Everything that the caller got back."""

    def shows(self, secret):
        """Return whether the caller got the secret, as it is or in base64 at any offset."""
        forms = [secret, *(base64.b64encode(secret[start:][:12]) for start in range(3))]
        return any(form in self.seen for form in forms)


@dataclass
class World:
    network: MemoryNetwork
    hub: Node
    far: Node
    mallory: Node
    control: Control
    nsq: NsqServer
    nursery: trio.Nursery
    own_names: set
    """The names for which the nodes have registered handlers of their own."""
    secrets: dict = field(default_factory=dict)
    """The need that guards each secret."""
    notes: list = field(default_factory=list)
    """The notifies that the hub has handled."""

    def broker(self, is_far=False):
        return (self.far if is_far else self.hub).queues.of(REALM)

    async def fill(self, queue=None, is_far=False):
        """Make a queue afresh, with its secret waiting, dead and deferred. No queue: all of them."""
        if queue is None:
            for each in ((PLAIN, False), (PLAIN, True), (CAPTURING, False), (CAPTURING, True)):
                await self.fill(*each)
            return
        queues = self.broker(is_far)
        with suppress(Dep2pError):
            await queues.delete(queue)
        await queues.create(queue, {"capture": CAPTURED} if queue == CAPTURING else {})
        await queues.create_channel(queue, "c")
        for _ in range(2):
            if queue == CAPTURING:
                await (self.far if is_far else self.hub).publish(TOPIC, OF_TOPIC, on_no_peers="ok")
            else:
                await queues.publish(queue, OF_QUEUE)
        if queue == PLAIN:
            await queues.publish(queue, OF_QUEUE, delay_s=3_000)
        async with queues.consume(queue, "c") as messages:
            await (await anext(messages)).reject("broken")

    async def moves_position(self, read):
        """Let ``read`` use the name of a durable subscription of the hub. It is denied if the hub misses nothing."""
        name = f"archive{trio.current_time():.3f}"

        async def archive():
            async with self.hub.subscribe(TOPIC, durable=name) as messages:
                bodies = []
                with trio.move_on_after(1):
                    async for message in messages:
                        bodies.append(getattr(message, "body", None))
            return bodies

        await archive()
        await self.hub.publish(TOPIC, name.encode(), on_no_peers="ok")
        await read(name)
        await trio.sleep(1)
        return Outcome(name.encode() in await archive())

    async def token(self, rights):
        """Issue a token, and return its secret."""
        tokens = self.control.tokens
        return (await tokens.create(f"app{len(tokens.summaries())}", rights))[1]


async def _echo(request):
    return request.body


async def _greet(stream):
    await stream.send(b"hello")


async def _hold_stream(_stream):
    await trio.sleep_forever()


async def _hold_session(session):
    await session.wait_closed()


@asynccontextmanager
async def open_world(folder):
    own_names, network = set(), MemoryNetwork()

    def recording(register):
        def record(messaging, name, *arguments, **options):
            own_names.add(name)
            return register(messaging, name, *arguments, **options)

        return mock.patch.object(Messaging, register.__name__, record)

    async with AsyncExitStack() as stack:
        with recording(Messaging.on_request), recording(Messaging.on_notify):
            hub, far, mallory = await stack.enter_async_context(open_nodes(3, network=network))
            serve_vitals(hub, None)
            serve_seen(hub)
        control = await stack.enter_async_context(open_control(hub, load_config(flags={"node.data_dir": str(folder)})))
        nsq = NsqServer(hub.queues.ownership, lambda: str(hub.realm(REALM).realm_id))
        nsq.tokens = control.tokens
        nursery = await stack.enter_async_context(trio.open_nursery())
        world = World(network, hub, far, mallory, control, nsq, nursery, own_names)

        async def note(message):
            world.notes.append(message.body)

        for node, name in ((far, NAME), (hub, "shop.hub")):
            node.on_request(name, group="all")(_echo)
            node.on_notify(name)(note)
            node.on_stream(name)(_greet)
            node.sessions.serve(name, _hold_session)
        far.on_stream("held")(_hold_stream)
        await world.fill()
        await hub.delivery().send(far.peer_id, "unhandled", OF_OUTBOX, ttl_s=86_400)
        world.secrets = {
            OF_TOPIC: f"subscribe|queue-consume={CAPTURING}",
            OF_QUEUE: "queue-consume",
            OF_OUTBOX: "nobody",
        }
        await trio.sleep(8)  # until the announcements have spread
        yield world
        nursery.cancel_scope.cancel()


def holders():
    """Return the sets of rights that are tried, by group."""
    kinds = list(RightKind)
    named = [kind for kind in kinds if kind not in (RightKind.OBSERVE, RightKind.METRICS, RightKind.TRACE)]
    queue_kinds = [kind for kind in kinds if kind.startswith("queue")]
    texts = {
        "one kind": [*kinds, " ".join(queue_kinds)],
        "corners": [
            " ".join(kinds),
            " ".join(f"{kind}:other.>" for kind in named),
            " ".join(f"{kind}:shop.>" for kind in named),
            " ".join(f"{kind}:{CAPTURING}" for kind in queue_kinds),
            " ".join([*queue_kinds, f"subscribe:{TOPIC}", f"publish:{TOPIC}"]),  # only a part of what is captured
        ],
        "one pattern": [f"{kind}:shop.>" for kind in named],
        "all but one kind": [" ".join(other for other in kinds if other is not kind) for kind in kinds],
    }
    return {group: [RightSet.parse(text) for text in each] for group, each in texts.items()}
