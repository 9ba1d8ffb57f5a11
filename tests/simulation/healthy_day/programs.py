"""The programs of a small company. Each counts its work, so that an idle day cannot pass for a healthy one."""

from collections import Counter

import trio

from dep2p import TopicMessage
from tests.daemon.mqtt.world import RawClient, connect_packet, packet

HUB, SERVER, LEAF = range(3)
LOCAL_QUEUES = ("pushed", "deployed", "long-polled", "polled-a", "polled-b", "cron-receive", "cron-consume")
QUEUES = (*LOCAL_QUEUES, "spread")
WORK = ("plain", "reliable", "from MQTT", "to MQTT", "sent", "requests", "durable", "pushes", "gathered", *QUEUES)
_TOPICS = [f"sensor.{number}" for number in range(20)]
_CONNACK, _PUBLISH = 2, 3


class DayPrograms:
    """Each public method is a program, whose last argument is its client."""

    def __init__(self, world, peers, rng):
        self.done = Counter()
        self._world = world
        self._peers = peers
        self._rng = rng

    def _counting(self, what, answer=None):
        async def handle(_item):
            await trio.sleep(0.05)
            self.done[what] += 1
            return answer

        return handle

    def _queue(self, client, name):
        return client.queues.at(self._peers[HUB]).queue(name)

    async def serve(self, client):
        async def feed(session):
            while True:
                await session.push(b"price")
                await trio.sleep(20)

        for topic in _TOPICS:
            client.on_message(topic)(self._counting("plain"))
        client.on_message("orders.>", keep_seat=True)(self._counting("reliable"))
        client.on_message("home.>", keep_seat=True)(self._counting("from MQTT"))
        client.on_notify("bill")(self._counting("sent"))
        client.on_request("resize", group="workers")(self._counting("requests", b"ok"))
        client.sessions.serve("prices", feed)
        async with client.subscribe("stock") as questions:
            async for each in questions:
                if isinstance(each, TopicMessage):
                    await each.reply(b"7")

    async def audit(self, client):
        client.on_message("orders.>", durable="audit")(self._counting("durable"))
        await trio.sleep_forever()

    async def watch_prices(self, client):
        async with client.sessions.open(self._peers[SERVER], "prices") as session:
            while await session.receive():
                self.done["pushes"] += 1

    async def sense(self, client):
        for topic in _TOPICS:
            await client.publish(topic, b"21", on_no_peers="ok")

    async def shop(self, client):
        await client.publish_reliably("orders.new", b"order")
        await client.send(self._peers[SERVER], "bill", b"9", reliable=True)
        await client.publish("config", b"v", retain=True, on_no_peers="ok")
        for name in QUEUES:
            await self._queue(client, name).publish(b"job", key=str(self._rng.random()))
        await client.request_any("resize", b"photo", idempotent=True)
        async with client.gather("stock", b"?", timeout_s=2) as answers:
            self.done["gathered"] += len([each async for each in answers])

    async def work(self, name, client):
        async with self._queue(client, name).consumer("workers", self._counting(name)):
            await trio.sleep_forever()

    async def poll(self, name, wait_s, client):
        consumer = self._queue(client, name).simple_consumer("workers")
        while jobs := await consumer.receive(32, wait_s=wait_s):
            for job in jobs:
                await consumer.ack(job)
                self.done[name] += 1

    async def meter(self, _client):
        async with await self._world.mqtt_stream(HUB) as stream:
            device = RawClient(stream, 4)
            await device.send(connect_packet("meter", version=4, clean=False))
            await device.read(_CONNACK, wait_s=5)
            await device.subscribe("orders/#", 1)
            for number in range(6):
                await device.publish(f"home/{number}", b"1", number % 3, retain=number > 2)
            while got := await device.read(_PUBLISH, wait_s=2):
                topic_end = 2 + int.from_bytes(got[1][:2])
                await device.send(packet(0x40, got[1][topic_end : topic_end + 2]))
                self.done["to MQTT"] += 1
            await device.send(packet(0xE0, b""))
