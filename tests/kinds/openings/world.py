"""The nodes that the tests of one opening share, and the decorator that runs a test on them."""

import functools
import inspect
import tempfile
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import anyio.from_thread
import pytest
import trio

from dep2p import Limits, Node, QueueSettings, Realm, sync
from dep2p.client import Client
from tests.daemon.processes import DaemonProcess
from tests.kinds.openings.program import Program, in_own_thread, made_calls
from tests.outboxes import with_outbox

OPENINGS = ("node", "daemon", "embedded", "blocking")
REQUEST_TIMEOUT_S = 700
"""The program's node has this setting, so that a test can tell it from a default of the client."""
MESSAGE_BYTES_MAX = Limits().message_bytes_max
WAIT_S = 60
_OFFLINE = {"port_mapping": "off", "lossy_paths": "off"}


@dataclass
class World:
    opening: str
    program: Program
    """The opening that is tested."""
    me: str
    """The peer id of the program's node."""
    peer: Node
    """Another member of the realm."""
    realm: Realm
    folder: Path
    portal: anyio.from_thread.BlockingPortal = None


async def _opened(opening, folder, stack):
    options = {"data_dir": folder, "limits": Limits(request_timeout_s=REQUEST_TIMEOUT_S), **_OFFLINE}
    if opening in ("node", "embedded"):
        return await stack.enter_async_context((Node.open if opening == "node" else Client.embedded)(**options))
    settings = [
        f"limits.request_timeout_s={REQUEST_TIMEOUT_S}",
        *(f"node.{key}={off}" for key, off in _OFFLINE.items()),
    ]
    daemon = DaemonProcess(folder, *(f"--set={each}" for each in settings))
    stack.callback(daemon.close)
    await trio.to_thread.run_sync(daemon.wait_ready)
    if opening == "daemon":
        return await stack.enter_async_context(Client.open(data_dir=folder))
    client = sync.Client(data_dir=folder)
    stack.push_async_callback(in_own_thread, client.close)
    return client


@asynccontextmanager
async def opened_world(opening):
    async with AsyncExitStack() as stack:
        folder, realm = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="dep2p-"))), Realm.generate("team")
        peer = await stack.enter_async_context(
            Node.open(realm, queues=QueueSettings(store="memory"), **with_outbox(_OFFLINE))
        )
        program = Program(await _opened(opening, folder / "node", stack), opening == "blocking")
        await program.join_realm(realm, peer.listen_addrs())
        with trio.fail_after(WAIT_S):
            await until(program.members, lambda members: [each.state for each in members] == ["up"])
        yield World(opening, program, await program.peer_id(), peer, realm, folder)


async def until(call, is_right=bool):
    """Repeat a call until its result is right, and return that result."""
    while True:
        result = call()
        if is_right(result := await result if inspect.isawaitable(result) else result):
            return result
        await trio.sleep(0.02)


async def is_cancelled(awaitable):
    """Whether a call that cannot finish ends when its caller's time is over."""
    with trio.move_on_after(0.05) as scope:
        await awaitable
    return scope.cancelled_caught


def each_of(*items):
    """Return an async iterator that needs no closing."""
    send, receive = trio.open_memory_channel(len(items))
    with send:
        for item in items:
            send.send_nowait(item)
    return receive


def covers(**calls):
    """Run an async test on every opening. ``Node="request notify"`` names shared calls that the test must make."""
    named = {f"{label}.{name}" for label, names in calls.items() for name in names.split()}

    def decorate(test):
        async def run(world):
            given = {"world": world, **vars(world)}
            with trio.fail_after(WAIT_S):
                await test(*(given[name] for name in inspect.signature(test).parameters))

        def on_each_opening(world):
            made_calls.clear()
            world.portal.call(run, world)
            assert not named - made_calls, "the test does not make these calls"

        functools.update_wrapper(on_each_opening, test)
        del on_each_opening.__wrapped__
        on_each_opening.covered = named
        return pytest.mark.real(on_each_opening)

    return decorate
