"""An office on machine 0 tells a door on machine 1 to open, on whole daemons in virtual time."""

import trio

from dep2p import DeliveryExpiredError, Lagged
from dep2p.testing.virtual_time import on_machine
from tests.daemon.mqtt.world import RawClient, connect_packet, packet, string
from tests.simulation.scripted import play

TTL_S = 10
SLOW_S = 40


class DoorRun:
    """The command has the body "open". One with the body "slow" keeps its handler busy for `SLOW_S`."""

    def __init__(self, stage, nursery):
        self.stage, self.world, self.peers, self.nursery = stage, stage.world, stage.peers, nursery
        self.ages_s, self.others, self.gaps = [], [], 0
        self.sent, self.sent_s, self.receipt = None, 0.0, None

    def now(self):
        return self.world.true_s()

    def client(self, number):
        return self.stage.program(number, "office")

    def note(self, body):
        if body == b"open":
            self.ages_s.append(self.now() - self.sent_s)
        else:
            self.others.append(body.decode())

    async def obey(self, message):
        self.note(bytes(message.body))
        await trio.sleep(SLOW_S if message.body == b"slow" else 0)

    async def loop(self, number, task_status=trio.TASK_STATUS_IGNORED, **options):
        with on_machine(number), trio.CancelScope() as scope:
            async with (
                self.world.client(number, scope, "door.py") as client,
                client.subscribe("door.>", **options) as items,
            ):
                task_status.started(scope)
                async for item in items:
                    if isinstance(item, Lagged):
                        self.gaps += item.count
                    else:
                        await self.obey(item)

    async def send(self, client):
        self.sent_s = self.now()
        self.sent = [await client.send(self.peers[1], "door", b"open", reliable=True, ttl_s=TTL_S)]

    async def publish(self, client, **options):
        self.sent_s = self.now()
        self.sent = (await client.publish_reliably("door.front", b"open", ttl_s=TTL_S, **options)).receipts

    async def device(self, number, *, subscribes=True, qos=1):
        raw = RawClient(await self.world.mqtt_stream(number), 5)
        await raw.send(connect_packet("device", version=5, clean=False, properties=b"\x11\xff\xff\xff\xff"))
        await raw.read(2)
        if subscribes:
            await raw.send(packet(0x82, b"\0\1\0" + string("door/#") + bytes([qos])))
            await raw.read(9)
        return raw

    async def read_device(self, raw):
        while got := await raw.read(wait_s=1e9):
            if got[0] >> 4 == 3:
                self.note(got[1][-4:])

    async def device_publishes(self, number, qos=1):
        raw = RawClient(await self.world.mqtt_stream(number), 5)
        await raw.send(connect_packet("panel", version=5))
        await raw.read(2)
        self.sent_s, expiry = self.now(), b"\5\2" + TTL_S.to_bytes(4)
        await raw.send(packet(0x30 | qos << 1, string("door/front") + b"\0\1" * bool(qos) + expiry + b"open"))
        await trio.sleep(0.1)

    async def end(self):
        await trio.sleep(90)
        sent, self.sent = self.sent, None
        for each in sent or ():
            try:
                await each.wait()
                self.receipt = "good"
            except DeliveryExpiredError:
                self.receipt = "expired"


def play_door(day, machines=2, **plan):
    """Await ``day(run, office, door)`` with a client of each, let 90 s pass, and return the `DoorRun`."""
    runs = []

    async def script(stage):
        await trio.sleep(70)
        async with (
            stage.program(0, "office") as office,
            stage.program(1, "handlers") as door,
            trio.open_nursery() as nursery,
        ):
            runs.append(run := DoorRun(stage, nursery))
            with on_machine(None):  # so that no frozen machine holds it
                await day(run, office, door)
                await run.end()
            nursery.cancel_scope.cancel()

    play(script, machines, **plan)
    return runs[0]
