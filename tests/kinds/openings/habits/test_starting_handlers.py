"""A client's handler registers in the background, so the next line of the program can overtake it."""

import anyio
import pytest

from dep2p import Realm, sync
from dep2p.client import Client, DaemonUnreachableError
from dep2p.client.handler_table import HandlerEntry
from dep2p.client.messages import Incoming
from dep2p.testing import MemoryNetwork


async def handle(message):
    pass


@pytest.mark.parametrize("opening", ["daemon", "embedded"])
def test_a_publish_that_overtakes_the_clients_own_handler_gets_a_warning(play, warned):
    async def scenario(world):
        client = world.program.target
        client.on_message("early.>")(handle)
        await client.publish("early.news", b"", on_no_peers="ok")
        client.on_message("late")(handle)
        await client.publish("other", b"", on_no_peers="ok")
        await client.handlers_ready()
        await client.publish("late", b"")

    play(scenario)
    assert [text.split()[3] for text in warned("handlers_ready()")] == ["'early.>'"]


@pytest.mark.parametrize("opening", ["daemon"])
@pytest.mark.parametrize(("waits", "warnings"), [(False, 1), (True, 0)])
def test_a_block_that_ends_right_after_its_handler_gets_a_warning(play, warned, waits, warnings):
    async def scenario(world):
        async with world.daemon.client() as client:
            client.on_notify("news")(handle)
            if waits:
                await client.handlers_ready()

    play(scenario)
    assert len(warned("call serve()")) == warnings


async def test_an_embedded_client_that_ends_right_after_its_handler_gets_a_warning(autojump_clock, warned):
    host = MemoryNetwork().host()
    async with Client.embedded(Realm.generate("team"), host=host, identity=host.identity) as client:
        client.on_notify("news")(handle)
    assert len(warned("call serve()")) == 1


@pytest.mark.threads
def test_a_blocking_client_gets_both_warnings(warned, tmp_path, monkeypatch):
    async def never_start(_started):
        await anyio.sleep_forever()

    def on_message(self, name, *_arguments, replace):
        self.handlers.start(HandlerEntry(name, replace=replace), never_start)

    monkeypatch.setattr(Incoming, "on_message", on_message)
    with sync.Client(data_dir=tmp_path, drain_timeout_s=0) as client:
        client.on_message("news")(lambda message: None)
        with pytest.raises(DaemonUnreachableError):
            client.publish("news", b"")
    assert len(warned("handlers_ready()")) == len(warned("call serve()")) == 1
