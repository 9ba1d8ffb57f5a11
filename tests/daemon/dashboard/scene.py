"""A live realm of five daemons with something on every page of ann's dashboard.

ann and carol listen nowhere, so that bob relays between them; dave is dead; eve writes markup wherever she can.
ann is the admin, and each member claims her name in a field.
"""

import itertools
import math
import signal
import tempfile
import time
from collections.abc import Callable, Generator
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from pathlib import Path

import anyio
from anyio.abc import TaskStatus
from anyio.from_thread import start_blocking_portal

from dep2p.calls.credentials import Realm
from dep2p.client import Client, ClientServedSession, ClientStream
from dep2p.errors import Dep2pError
from dep2p.identity import Identity
from dep2p.protocols.messaging.file_transfer import PROTOCOL_NAME, FileOffer, FileSender
from dep2p.protocols.messaging.incoming import Request
from dep2p.types import PeerId
from tests.daemon.processes import DaemonProcess
from tests.forks.popen import without_forks

MARKUP = '"><img src=x onerror=alert(1)>'
WAIT_S = 60.0
NAMES = ("ann", "bob", "carol", "dave", "eve")


def until(condition: Callable[[], object], what: str) -> None:
    """Poll processes until it is so."""
    end_s = time.monotonic() + WAIT_S
    while not condition():
        assert time.monotonic() < end_s, f"not so in time: {what}"
        time.sleep(0.1)


class Scene:
    """The daemons by name."""

    def __init__(self, root: Path, stack: ExitStack, markup: str) -> None:
        self.markup = markup
        self._root = root
        self._stack = stack
        self.daemons: dict[str, DaemonProcess] = {}
        self.ids: dict[str, PeerId] = {}

    @property
    def ann(self) -> DaemonProcess:
        return self.daemons["ann"]

    def start(self, name: str) -> DaemonProcess:
        """Start a daemon, or start it again."""
        settings = [
            f"node.relay={'server' if name == 'bob' else 'client'}",
            "node.port_mapping=off",
            f"log.file={self._root / name}.log",
        ]
        arguments = [word for setting in settings for word in ("--set", setting)]
        if name in ("ann", "carol"):
            arguments += ["--set", "node.listen="]
        with without_forks() if name == "ann" else nullcontext():  # she must load the dashboard on demand
            daemon = self.daemons[name] = DaemonProcess(self._root / name, *arguments)
        self._stack.callback(daemon.close)
        return daemon

    def link(self, *, read_only: bool = False) -> str:
        return str(self.ann.post("/v1/dashboard/logins", {"read_only": read_only})["url"])

    def state_of(self, name: str) -> str:
        """The member's state, as ann sees it."""
        members = self.ann.get("/v1/realms/team/members")["members"]
        return next((str(each["state"]) for each in members if each["peer"] == self.ids[name]), "unknown")

    def connect(self, name: str) -> None:
        """Let ann dial a member at the address that it has now."""

        def dial() -> bool:
            for addr in self.daemons[name].get("/v1/status")["listen"][:1]:
                return "team" in self.ann.post("/v1/peers", {"addr": addr}).get("realms", ())
            return False

        until(dial, f"ann reaches {name}")

    def kill(self, name: str) -> None:
        self.daemons[name].end(signal.SIGKILL)
        until(lambda: self.state_of(name) == "down", f"{name} is down")

    def found_realm(self) -> None:
        async def join() -> None:
            self.ids = {name: daemon.get("/v1/status")["peer_id"] for name, daemon in self.daemons.items()}
            realm = Realm.governed("team", admin=self.ids["ann"], authority=Identity.generate())
            for name in NAMES:
                async with Client.open(self.daemons[name].socket) as client:
                    if name != "ann":
                        assert "code" not in self.ann.post(
                            "/v1/realms/team/certificates", {"peer": self.ids[name], "name": name}
                        )
                    await client.join_realm(
                        realm, () if name in ("ann", "bob") else self.daemons["bob"].get("/v1/status")["listen"]
                    )
                    await client.set_fields({"name": "ann", "site": self.markup if name == "eve" else "berlin"})
                if name == "bob":
                    self.connect(name)

        anyio.run(join)
        for name in NAMES[1:]:
            self.connect(name)
        until(lambda: self.ann.get("/v1/monitor?table=members&filter=site%3D")["table"]["matching"] == 4, "fields came")


async def reject_some(client: Client, queue: str, reasons: list[str]) -> None:
    """Make a dead letter for each reason in the channel ``workers``."""
    handle = await client.queues.create(queue)
    await handle.publish_many(
        [f'{{"to": "user{n}@example.org", "note": "{why}"}}'.encode() for n, why in enumerate(reasons)]
    )
    left = iter(reasons)
    async with handle.consume("workers", count=len(reasons)) as messages:
        async for message in messages:
            await message.reject(next(left))


async def _greet(request: Request) -> bytes:
    return b"hello " + request.body


async def _prices(session: ClientServedSession) -> None:
    await session.push(b"snapshot")
    await anyio.sleep_forever()


async def _take(stream: ClientStream) -> None:
    async for _ in stream:
        pass


async def _read(client: Client, topic: str) -> None:
    async with client.subscribe(topic) as messages:
        async for _ in messages:
            pass


async def _work(client: Client) -> None:
    async with client.queues.consume("thumbnails", "workers") as messages:
        async for message in messages:
            await anyio.sleep(0.2)
            with suppress(Dep2pError):  # a test restarts the daemon
                await message.finish()


async def _send_half_a_file(client: Client, peer: PeerId) -> None:
    with suppress(Dep2pError):
        async with client.stream(peer, PROTOCOL_NAME) as stream:
            await stream.send(FileSender(FileOffer("holiday.mkv", 400_000)).first_item())
            await stream.send(bytes(250_000))
            while True:
                await anyio.sleep(1)
                await stream.send(bytes(100))


async def _keep_calling(client: Client, peer: PeerId) -> None:
    """Use a relayed connection, which would be closed if it were idle."""
    while True:
        with suppress(Dep2pError):
            await client.request(peer, "hello", b"ann")
        await anyio.sleep(5)


async def _traffic(ann: Client, bob: Client, carol: Client) -> None:
    for tick in itertools.count():
        with suppress(Dep2pError):
            for client in (ann, carol, *[bob] * (1 + tick // 6 % 4)):
                await client.publish("sensors.temp", b'{"celsius": %d}' % (18 + tick % 5), on_no_peers="ok")
            await ann.queues.publish_many("thumbnails", [b"photo.jpg"] * (1 + tick // 10 % 4))
        await anyio.sleep(0.5)


async def _capture_orders(ann: Client, bob: Client) -> None:
    """Store 37 messages in two copies, with a named reader that has handled the first seven."""
    for client in (ann, bob):
        await client.queues.of().create("sales", {"capture": "shop.>", "retention_s": math.inf})
    for number in range(37):
        await (await ann.publish_reliably("shop.placed", number)).wait()
    async with ann.subscribe("shop.>", durable="audit") as messages:
        for _ in range(7):
            await anext(messages)


async def _programs(scene: Scene, *, task_status: TaskStatus[None]) -> None:
    async with (
        Client.open(scene.ann.socket) as ann,
        Client.open(scene.daemons["bob"].socket) as bob,
        Client.open(scene.daemons["carol"].socket) as carol,
        Client.open(scene.daemons["eve"].socket) as eve,
        anyio.create_task_group() as tasks,
    ):
        bob.on_request("greet", group="workers", version="1.2")(_greet)
        bob.on_stream(PROTOCOL_NAME)(_take)
        carol.on_request("hello")(_greet)
        ann.sessions.serve("prices", _prices)
        for client in (ann, bob, carol):
            await client.handlers_ready()
        _kept_open = await bob.sessions.start(scene.ids["ann"], "prices")
        await reject_some(ann, "mail", ["550 mailbox unavailable", "timeout after 30 s", scene.markup])
        await (await ann.queues.create("invoices")).publish_many([b"invoice"] * 1_284)
        await ann.queues.create("thumbnails")
        await _capture_orders(ann, bob)
        for ttl_s in (0.1, 3_600):
            scene.ann.post(
                "/v1/deliveries", {"peer": scene.ids["dave"], "name": "orders", "data": "e30=", "ttl_s": ttl_s}
            )
        for client, topic in itertools.product((ann, bob, carol, eve), ("sensors.temp", "chat", scene.markup)):
            tasks.start_soon(_read, client, topic)
        tasks.start_soon(_work, ann)
        tasks.start_soon(_send_half_a_file, ann, scene.ids["bob"])
        tasks.start_soon(_keep_calling, ann, scene.ids["carol"])
        tasks.start_soon(_traffic, ann, bob, carol)
        task_status.started()


@contextmanager
def live_scene(markup: str = MARKUP) -> Generator[Scene]:
    """Run the daemons and their programs for the block. ``markup`` is the text that eve writes."""
    with ExitStack() as stack:
        scene = Scene(Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="dep2p-"))), stack, markup)
        for daemon in [scene.start(name) for name in NAMES]:
            daemon.wait_ready(3 * WAIT_S)
        scene.found_realm()
        scene.kill("dave")
        with start_blocking_portal() as portal:
            programs, _ = portal.start_task(_programs, scene)
            try:
                yield scene
            finally:
                programs.cancel()
