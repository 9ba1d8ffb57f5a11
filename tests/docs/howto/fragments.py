"""Runs the Python fragments of the how-tos under asyncio, on embedded nodes that share a network in memory."""

import ast
import asyncio
import functools
import inspect
import re
from contextlib import asynccontextmanager
from types import SimpleNamespace

import anyio
import pytest

import dep2p
import dep2p.client
from dep2p import Realm
from dep2p.client import Client
from dep2p.testing import MemoryNetwork
from tests.docs.howto.pages import HOWTO
from tests.outboxes import with_outbox

WAIT_S = 100


def fragments_of(page):
    return re.findall(r"```python\n(.*?)```", (HOWTO / f"{page}.md").read_text("utf-8"), re.DOTALL)


async def run(page, text, **given):
    """Run the one fragment that has this text, and return its variables."""
    (fragment,) = [each for each in fragments_of(page) if text in each]
    words = set(re.findall(r"\b[A-Z]\w+", fragment))
    names = {name: getattr(module, name) for module in (dep2p, dep2p.client) for name in words & set(module.__all__)}
    names |= {"asyncio": asyncio, **given}
    done = eval(compile(fragment, page, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), names)
    if inspect.iscoroutine(done):
        await done
    return SimpleNamespace(**names)


@asynccontextmanager
async def running(page, text, **given):
    """Run a fragment that never ends. Yields the arguments of its calls of `print`."""
    send, printed = anyio.create_memory_object_stream(100)
    with send, printed:
        async with anyio.create_task_group() as group:
            group.start_soon(lambda: run(page, text, print=lambda *values: send.send_nowait(values), **given))
            yield printed
            group.cancel_scope.cancel()


def recorder():
    """Return a handler, and the queue in which its arguments arrive."""
    calls = asyncio.Queue()
    return calls.put, calls


async def until(ask):
    """Repeat a call until it returns a true value, and return that. A call that raises a dep2p error is repeated."""
    while True:
        try:
            if answer := await ask():
                return answer
        except dep2p.Dep2pError as error:
            print("not yet:", error)
        await anyio.sleep(0.02)


async def subscribed(publisher, topic):
    """Wait until the publisher's node knows of another member's subscription."""

    async def peers():
        return (await publisher.topic_peers(topic)).peers

    await until(peers)


def embedded(network, realm=None, **options):
    host = network.host()
    return Client.embedded(realm, host=host, identity=host.identity, **with_outbox(options))


def with_clients(test):
    """Run the test under asyncio. Its first two arguments are clients of two members of the realm ``team``."""

    async def main(fixtures):
        network, realm = MemoryNetwork(), Realm.generate("team")
        async with asyncio.timeout(WAIT_S), embedded(network, realm) as ann, embedded(network, realm) as bob:
            await bob.connect((await ann.listen_addrs())[0])
            await test(ann, bob, **fixtures)

    @functools.wraps(test)
    def under_asyncio(**fixtures):
        asyncio.run(main(fixtures))

    del under_asyncio.__wrapped__  # or pytest-trio would take it for a test of its own
    under_asyncio.__signature__ = inspect.Signature(list(inspect.signature(test).parameters.values())[2:])
    return pytest.mark.real(under_asyncio)
