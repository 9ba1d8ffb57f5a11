"""Members count a node's records across its restarts, and delay those above their rate. So the node keeps its pace."""

import pytest
import trio

from dep2p import Node, Realm
from dep2p.node.messaging.offered_services import offered_service
from dep2p.testing import MemoryNetwork


async def answer(_request):
    return b"ok"


async def offer_six(node, run):
    """Offer services in turn, as a daemon does for its programs. Return the functions that end them."""
    ends = []
    for name in (f"v{run}.service{number}" for number in range(6)):
        await trio.sleep(0.1)
        service = offered_service(name, {"group": "shop"})
        ends.append(node.handle(None, lambda each, n=name, s=service: each.on_request(n, answer, service=s)))
    return ends


@pytest.mark.parametrize("restarts", [1, 2])
async def test_the_services_of_a_node_that_has_just_restarted_are_found_within_seconds(autojump_clock, restarts):
    def restarted():
        return Node.open(realm, host=network.host(identity), identity=identity, bootstrap=caller.listen_addrs())

    network, realm = MemoryNetwork(latency_s=0.005), Realm.generate("shop")
    host, identity = network.host(), network.host().identity
    network.remove(identity.peer_id)
    async with Node.open(realm, host=host, identity=host.identity) as caller:
        for run in range(restarts):
            async with restarted() as node:
                ends = await offer_six(node, run)
                await trio.sleep(0 if run else 60)
                for end in ends:
                    end()
                    await trio.sleep(0.1)
            await trio.sleep(1)
        async with restarted() as node:
            await offer_six(node, restarts)
            assert await caller.request_any(f"v{restarts}.service5", b"", timeout_s=6) == b"ok"


@pytest.mark.parametrize("pause_s", [0.3, 0.7])
async def test_a_service_that_restarts_faster_than_the_rate_of_records_is_found_each_time(autojump_clock, pause_s):
    network, realm = MemoryNetwork(latency_s=0.005), Realm.generate("shop")
    host, identity = network.host(), network.host().identity
    network.remove(identity.peer_id)
    service = offered_service("price", {"group": "shop"})
    async with Node.open(realm, host=host, identity=host.identity) as caller:
        for _ in range(8):
            addrs = caller.listen_addrs()
            async with Node.open(realm, host=network.host(identity), identity=identity, bootstrap=addrs) as node:
                await trio.sleep(pause_s)
                node.handle(None, lambda each: each.on_request("price", answer, service=service))
                assert await caller.request_any("price", b"", timeout_s=5) == b"ok"
        assert caller.counters()["realm_record_owner_rate"]
