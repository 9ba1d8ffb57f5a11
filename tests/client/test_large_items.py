"""Both sides of a stream learn that an item was too large, and neither takes that for a lost peer."""

from contextlib import asynccontextmanager, suppress
from itertools import product

import pytest
import trio

from dep2p import Limits, Node, Realm
from dep2p.client import Client
from dep2p.errors import Dep2pError, HandlerError, StreamClosedError
from dep2p.testing import MemoryNetwork

LIMIT, SETTING = 2_000_000, "stream_item_bytes_max"
OPENINGS = pytest.mark.parametrize(("opener", "acceptor"), list(product((Client.embedded, Node.open), repeat=2)))


@asynccontextmanager
async def members(opener, acceptor, handler, limits=(LIMIT, LIMIT)):
    """Yield a function that opens a stream to the handler."""
    network, realm = MemoryNetwork(latency_s=0.01), Realm.generate("team")
    near, far = network.host(), network.host()
    near_limits, far_limits = (Limits(stream_item_bytes_max=each) for each in limits)
    async with acceptor(realm, host=far, identity=far.identity, limits=far_limits) as server:
        server.on_stream("job")(handler)
        bootstrap = far.listen_addrs()
        async with opener(realm, host=near, identity=near.identity, limits=near_limits, bootstrap=bootstrap) as caller:
            await trio.sleep(10)
            yield lambda: caller.stream(far.identity.peer_id, "job")
            await trio.sleep(10)


@OPENINGS
async def test_an_item_of_the_handler(autojump_clock, caplog, opener, acceptor):
    async def handler(stream):
        await stream.send(b"first")
        await trio.sleep(1)
        await stream.send(bytes(LIMIT + 1))

    async with members(opener, acceptor, handler) as open_stream:
        with pytest.raises(HandlerError, match=f"{LIMIT + 1} bytes.*{SETTING}") as raised:
            async with open_stream() as stream:
                assert await stream.receive() == b"first"
                await stream.receive()
    assert not isinstance(raised.value, StreamClosedError)
    assert any(
        each.name != "dep2p.daemon.control" and SETTING in caplog.handler.format(each) for each in caplog.records
    )


@OPENINGS
@pytest.mark.parametrize("pause_s", [0, 1])
async def test_an_item_of_the_opener(autojump_clock, opener, acceptor, pause_s):
    errors = []

    async def handler(stream):
        with pytest.raises(HandlerError, match=SETTING) as raised:
            await stream.receive()
        errors.append(raised.value)

    async with members(opener, acceptor, handler) as open_stream:
        with pytest.raises(Dep2pError, match=SETTING) as raised:
            async with open_stream() as stream:
                await stream.send(bytes(LIMIT + 1))
                await trio.sleep(pause_s)
                await stream.receive()
    assert not isinstance(raised.value, StreamClosedError)
    assert [isinstance(each, StreamClosedError) for each in errors] == [False]


@OPENINGS
@pytest.mark.parametrize("pause_s", [0, 5])
async def test_an_item_over_the_lower_limit_of_the_receiver(autojump_clock, opener, acceptor, pause_s):
    errors = []

    async def handler(stream):
        try:
            await stream.receive()
        except Dep2pError as error:
            errors.append(str(error))

    async with members(opener, acceptor, handler, (2 * LIMIT, LIMIT)) as open_stream:
        with pytest.raises(Dep2pError, match=f"{SETTING}.*receiver") as raised:
            async with open_stream() as stream:
                await stream.send(bytes(LIMIT + 1))
                await trio.sleep(pause_s)
                with suppress(Dep2pError):
                    await stream.send(b"more")
                await trio.sleep(pause_s)
                await stream.receive()
    assert type(raised.value) is not StreamClosedError
    assert [SETTING in each for each in errors] == [True]
