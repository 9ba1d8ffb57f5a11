"""What releases store since 0.4.0, as a `kill -9` leaves it: MQTT sessions, wills, the backlog for another site,
retained values, and an outbox with publishes for a capture. The archive's keys guard nothing."""

import contextlib
import queue
import time

import paho.mqtt.client as mqtt

from tests.compatibility.data_directories.daemons import b64, meet, pack, unpack, until
from tests.compatibility.data_directories.fill import YEARS_9

BODIES = [b"plain", bytes(range(256)), "schön 日本".encode(), b"long " * 20_000, b"last"]
READINGS = [f"r{number}" for number in range(6)]
VALUES = {"state/door": b"ajar", "state/küche v1.0": BODIES[1]}
SESSIONS = {"once": ("orders/+", 2), "often": ("orders/#", 1), "worker": ("$share/pool/orders/#", 1)}
SETTINGS = f"""
[limits]
delivery_age_max_s = {YEARS_9}
[mqtt]
listen = "127.0.0.1:0"
session_expiry_max_s = {YEARS_9}
"""


class Device(contextlib.AbstractContextManager):
    """An MQTT client, whose session is persistent if it has a name."""

    def __init__(self, daemon, name="", will=None):
        until(lambda: not daemon.call("GET", "/v1/status")["mqtt"].get("problem"), "the listener serves")
        self.messages, self._answers = queue.Queue(), queue.Queue()
        self.client = client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, name, not name, reconnect_on_failure=False)
        client.on_message = lambda _client, _data, message: self.messages.put(message.payload)
        client.on_connect = client.on_subscribe = lambda *arguments: self._answers.put(arguments[3])
        if will:
            client.will_set(will, b"offline", 1)
        client.connect("127.0.0.1", int(daemon.status["mqtt"]["addresses"]["listen"].rpartition(":")[2]))
        client.loop_start()
        assert self._answers.get(timeout=30) == 0

    def __exit__(self, *_error):
        self.client.disconnect()
        self.client.loop_stop()
        self.client = None  # paho closes its socket pair when it is freed

    def subscribe(self, topic, qos=1):
        self.client.subscribe(topic, qos)
        self._answers.get(timeout=30)

    def publish(self, topic, body, **more):
        until(self.client.publish(topic, body, 2, **more).is_published, "the publish is acknowledged")

    def take(self, count):
        return [self.messages.get(timeout=60) for _ in range(count)]


def make(archive, root, ann, bob):
    for node in (ann, bob):
        (root / node.name).mkdir(mode=0o700)
        (root / node.name / "config.toml").write_text(SETTINGS)
        node.start().ready()
    ann.command("realm", "new", "team")
    bob.command("realm", "join", ann.command("realm", "invite"))
    meet(ann, bob)
    bob.command("queue", "create", "readings", "--realm", "team", "--capture", "sensors.>", "--retain", "3000d")
    for name, subscription in (SESSIONS | {"watcher": ("wills/#", 1)}).items():
        with Device(ann, name) as device:
            device.subscribe(*subscription)
    with Device(ann, "mortal", will="wills/mortal") as sender:
        with Device(bob, "far") as far:
            far.subscribe("far/#", 2)
            time.sleep(3)  # ann learns of the capture and of the subscription
            sender.publish("far/a", b"handled before the kill")
            far.take(1)
            sender.publish("sensors/a", READINGS[0])
            assert bob.subscribe(1, "sensors.>", "--durable", "archive") == READINGS[:1]
        time.sleep(2)  # acknowledgements are stored with a delay
        bob.kill()
        for topic, body in (("state/door", b"shut"), ("state/gone", b"x"), ("state/gone", b""), *VALUES.items()):
            sender.publish(topic, body, retain=True)
        for body in BODIES:
            sender.publish("orders/a", body), sender.publish("far/a", body)
        for text in READINGS[1:3]:
            sender.publish("sensors/a", text)
        for text in READINGS[3:]:
            ann.call(
                "POST", "/v1/topics/sensors.a/messages", {"data": b64(text.encode()), "reliable": True, "wait_s": 0.0}
            )
        ann.kill()
    pack(root, archive)


def check(archive, root, ann, bob):
    """A new message ends each list, so a missing or repeated one shows."""
    unpack(archive, root)
    ann.start_soon_after(archive), bob.start_soon_after(archive)
    meet(ann.ready(), bob.ready())
    with Device(ann) as device:
        device.subscribe("state/#")
        for topic in ("orders/a", "far/a", "wills/a", "state/a", "sensors/a"):
            device.publish(topic, b"new")
        assert set(device.take(3)) == {*VALUES.values(), b"new"}
    waiting = [*((ann, name, BODIES) for name in SESSIONS), (ann, "watcher", [b"offline"]), (bob, "far", BODIES)]
    for node, name, bodies in waiting:
        with Device(node, name) as device:
            assert device.take(len(bodies) + 1) == [*bodies, b"new"], name
    readings = bob.subscribe(len(READINGS), "sensors.>", "--durable", "archive")
    assert readings == [*READINGS[1:], "new"], readings
    assert not list(root.glob("*/losses.json"))
