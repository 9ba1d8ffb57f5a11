"""What `test_sites.py` shares with other tests."""

NUMBERS = [b"%d" % each for each in range(30)]


def isolate(network, site, sites, *, is_noticed=True):
    for other in sites:
        if other is not site:
            network.partition(site.node.peer_id, other.node.peer_id)
            for one, two in ((site.node, other.node), (other.node, site.node)) if is_noticed else ():
                for connection in one.host.connections(two.peer_id):
                    connection.abort("a host in memory has no keep-alive that could time out")


async def publish_all(client, topic, qos, payloads=NUMBERS):
    await client.send(
        b"".join(client.publish_packet(topic, each, qos, packet_id=at + 1) for at, each in enumerate(payloads))
    )
