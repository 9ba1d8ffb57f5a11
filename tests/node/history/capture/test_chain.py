"""An author's chain of reliable publishes goes on across its restarts."""

import pytest
import trio

from dep2p import Node, Realm
from tests.node.history.capture.capture_setup import all_of, gaps_marked, reliably
from tests.node.history.capture.repair_setup import add_copy, cut_off
from tests.node.history.capture.repair_setup import network as network


@pytest.mark.parametrize(("ttl_s", "between"), [(2, "gap"), (3_600, b"between")])
async def test_a_message_before_a_restart_arrives_or_is_a_gap(autojump_clock, network, tmp_path, ttl_s, between):
    realm, own, host = Realm.generate("test"), network.host(), network.host()
    async with Node.open(realm, host=own, identity=own.identity, outbox="memory") as hub:
        realm = realm.with_bootstrap(hub.listen_addrs())
        async with Node.open(realm, host=host, identity=host.identity, data_dir=tmp_path) as device:
            await add_copy(hub)
            await (await reliably(device, [b"first"]))[0].wait()
            await cut_off(network, device, [hub])
            await reliably(device, [b"between"], ttl_s=ttl_s)
            await trio.sleep(10)
        network.remove(host.peer_id)
        network.heal()
        async with Node.open(
            realm, host=network.host(host.identity), identity=host.identity, data_dir=tmp_path
        ) as device:
            await trio.sleep(5)
            await (await reliably(device, [b"last"]))[0].wait()
        for topic in ("sensors.>", "sensors.a"):
            async with hub.subscribe(topic, durable="x") as messages:
                assert gaps_marked(await all_of(messages, 2)) == [b"first", between, b"last"]
