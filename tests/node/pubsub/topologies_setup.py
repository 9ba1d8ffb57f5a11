"""What `test_topologies.py` shares with other tests."""

from itertools import combinations

import trio

from dep2p import Identity, Realm


async def realm_of(site, count, edges=None, leaves=()):
    """Start nodes between which only these pairs can connect; without pairs, all can."""
    realm = Realm.generate("farm")
    hosts = [site.network.host(Identity(bytes([number + 1]) * 32)) for number in range(count)]
    for pair in combinations(range(count), 2) if edges else ():
        if pair not in edges:
            site.network.partition(*(hosts[each].peer_id for each in pair), direct_only=True)
    for number, host in enumerate(hosts):
        known = [hosts[low].addr for low, high in edges if high == number] if edges else [hosts[0].addr][:number]
        site.nodes.append(await site.start(host, realm, bootstrap=known, leaf=number in leaves))
    await trio.sleep(90)
    return site.nodes


async def echo(request):
    return request.body


async def read_all(site, nodes):
    async def read(node):
        got[node] = await site.read(node, "flow")

    got = {}
    async with trio.open_nursery() as nursery:
        for node in nodes:
            nursery.start_soon(read, node)
    await trio.sleep(10)
    return got


async def publish(authors, numbers):
    for number in numbers:
        await authors[number % len(authors)].publish("flow", b"%d" % number)
        await trio.sleep(2)
