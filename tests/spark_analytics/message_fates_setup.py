"""What `test_message_fates.py` shares with other tests."""

import trio
import trio.testing

from dep2p import Realm
from dep2p.node.tracing.settings import TraceSettings
from tests.node.pubsub.nodes import pubsub_nodes, take


async def _scene(place):
    """A hub publishes in two realms. Ann reads chat and a pattern in red; bob reads chat in blue, too slowly."""
    red, blue = Realm.generate("red"), Realm.generate("blue")
    async with pubsub_nodes(3, realm=red) as (hub, ann, bob):
        for node in (hub, bob):
            await node.join_realm(blue)
        bob.set_fields({"name": "<bob>"}, realm=blue)
        for node in (hub, ann, bob):
            node.tracer._wall = lambda: 1.7e9 + trio.current_time()
            node.tracer.log._wall = node.tracer._wall
            await node.tracer.start(place, TraceSettings(clock_s=0))
        async with (
            ann.subscribe("chat", realm=red) as chat,
            ann.subscribe("sensors.*.temp", realm=red) as sensors,
            bob.subscribe("chat", realm=blue, buffer_items=2),
            bob.subscribe("sensors.>", realm=blue),
        ):
            await trio.sleep(10)
            ids = {}
            for realm, topic, count in ((red, "chat", 4), (blue, "chat", 5), (red, "sensors.7.temp", 3)):
                sent = [await hub.publish(topic, b"x", realm=realm) for _ in range(count)]
                ids[realm.name, topic] = [each.id.hex() for each in sent]
            await take(chat, 4)
            await take(sensors, 3)
            ann.on_notify("note", realm=red)(_ignore)
            receipt = await hub.send(ann.peer_id, "note", b"surely", reliable=True, realm=red)
            await receipt.wait()
            await trio.sleep(10)
    return {"ids": ids, "ann": ann.peer_id, "bob": bob.peer_id, "receipt": receipt.id}


async def _ignore(notification):
    pass
