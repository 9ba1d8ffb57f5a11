"""asyncio reads an embedded node's busy connections itself. All that arrives then is handled outside any task."""

import asyncio
import logging
import os

import pytest

from dep2p import Dep2pError, HandlerError, Realm, RequestTimeoutError
from dep2p.client import Client
from dep2p.embedded.guest import Guest
from dep2p.host import outer_loop

pytestmark = pytest.mark.real
OPTIONS = {"listen": ["/ip4/127.0.0.1/tcp/0"], "port_mapping": "off"}


def test_every_kind_of_message_arrives_and_no_descriptor_stays(monkeypatch, caplog, tmp_path):
    monkeypatch.setattr(outer_loop, "_BUSY_READS", 0)  # so that it does not depend on the machine's speed
    watched, watch = [], Guest.watch
    monkeypatch.setattr(Guest, "watch", lambda *given: watched.append(given) or watch(*given))

    async def exchange(server, client):
        arrived = asyncio.Queue()

        @server.on_request("work", group="workers")
        async def work(request):
            if request.body == b"fail":
                raise HandlerError("out of stock")
            await asyncio.sleep(600 if request.body == b"hang" else 0)
            return request.body

        @server.on_notify("note")
        async def note(notification):
            arrived.put_nowait(notification.body)

        await server.handlers_ready()
        peer = (await client.connect((await server.listen_addrs())[0])).peer
        bodies = [b"%d" % number for number in range(100)] + [os.urandom(900_000)]
        assert await client.request_any("work", b"a") == b"a"
        assert await asyncio.gather(*[client.request(peer, "work", body) for body in bodies]) == bodies
        with pytest.raises(HandlerError, match="out of stock"):
            await client.request(peer, "work", b"fail")
        with pytest.raises(RequestTimeoutError):
            await client.request(peer, "work", b"hang", timeout_s=0.05)
        assert peer in await client.service_info("work")
        await client.notify(peer, "note", b"plain")
        assert await arrived.get() == b"plain"
        await (await client.send(peer, "note", b"reliable", reliable=True)).wait()
        assert await arrived.get() == b"reliable"
        async with server.subscribe("news") as messages:
            await client.publish("news", b"today", on_no_peers="queue")
            assert (await anext(messages)).body == b"today"
        await server.queues.of().create("jobs")
        await client.queues.at(peer).publish("jobs", b"job")
        hanging = asyncio.create_task(client.request(peer, "work", b"hang", timeout_s=600))
        await client.ping(peer)
        await server.disconnect(await client.peer_id())
        with pytest.raises(Dep2pError):
            await hanging

    async def main():
        realm = Realm.generate("busy")
        async with (
            asyncio.timeout(120),
            Client.embedded(realm, data_dir=tmp_path / "server", **OPTIONS) as server,
            Client.embedded(realm, data_dir=tmp_path / "client", **OPTIONS) as client,
        ):
            await exchange(server, client)
        assert len(watched) >= 2
        assert not any(asyncio.get_running_loop().remove_reader(descriptor) for _, descriptor, _ in watched)

    asyncio.run(main())
    assert [each.getMessage() for each in caplog.records if each.levelno >= logging.ERROR] == []
