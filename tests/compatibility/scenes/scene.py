"""A scene is an archive of several members' data directories, as a `kill -9` left them in a release.

Each other module of this folder says what its archive holds, and checks it. The archives' keys and passwords guard
nothing.
"""

import contextlib
import json
import socket
import tempfile
import time
from pathlib import Path

import paho.mqtt.client as mqtt
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

from dep2p.sync import Client
from tests.compatibility.data_directories.daemons import Daemon, unpack, until

DAYS_30 = 30 * 86_400
MANY = [b"%d" % number for number in range(1_500)]
"""More than a daemon keeps in memory."""
HEADERS = {"text": "grüße", "number": -(2**40)}
EXTRAS = {
    "ContentType": "text/x",
    "ResponseTopic": "re/1",
    "CorrelationData": b"\0\1",
    "UserProperty": [("a", "1"), ("a", "2")],
}


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]


def filled(items, count):
    until(lambda: len(items) >= count, f"{count} messages", 120)
    time.sleep(0.3)  # one too many would follow
    return list(items)


class Scene(contextlib.ExitStack):
    def __init__(self, archive):
        super().__init__()
        self._archive = archive
        self.root = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="dep2p-")))
        unpack(archive, self.root)

    @property
    def expected(self):
        return json.loads((self.root / "expected.json").read_text())

    def losses(self):
        return {each: json.loads(each.read_text()) for each in self.root.glob("*/losses.json")}

    def set_clock(self, name, later_s):
        """Before a member's first start, choose how long after the archive was made that is."""
        Daemon(self.root, name).soon_after(self._archive, later_s)

    def run(self, name, *words):
        return Daemon(self.root, name).soon_after(self._archive).command(*words)

    def start(self, name, *flags, port=None):
        site = Site(self.root, name, port or free_port()).soon_after(self._archive)
        self.callback(site.kill)
        return site.start(f"--set=mqtt.listen=127.0.0.1:{site.port}", *flags).ready()

    def device(self, site, name="", user=None):
        device = SceneDevice(site.port, name, user)
        self.callback(device.close)
        return device


class Site(Daemon):
    def __init__(self, root, name, port):
        super().__init__(root, name)
        self.port = port
        self.client = Client(data_dir=root / name)

    @property
    def address(self):
        return self.status["listen"][0]

    def kill(self):
        self.client.close()
        super().kill()


class SceneDevice:
    """An MQTT 5 client. With a name its session is persistent. A user's password is its name."""

    def __init__(self, port, name, user):
        self.messages, self._answers = [], []
        client = self.client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, name, protocol=mqtt.MQTTv5)
        client.on_message = lambda _client, _data, message: self.messages.append(message)
        client.on_connect = lambda _client, _data, flags, reason, _: reason.is_failure or self._answers.append(flags)
        client.on_subscribe = lambda *_: self._answers.append("subscribed")
        client.username_pw_set(user, user)
        expiry = Properties(PacketTypes.CONNECT)
        expiry.SessionExpiryInterval = DAYS_30 if name else 0
        client.connect("127.0.0.1", port, clean_start=not name, properties=expiry)
        client.loop_start()
        until(lambda: self._answers, f"{name} connects")
        self.is_resumed = self._answers[0].session_present

    def subscribe(self, topic):
        self.client.subscribe(topic, 1)
        until(lambda: "subscribed" in self._answers, "SUBACK")
        return self

    def publish(self, topic, bodies, qos=1):
        for each in [self.client.publish(topic, body, qos) for body in bodies]:
            until(each.is_published, "PUBACK")
        return self

    def take(self, count):
        filled(self.messages, count)
        self.close()
        return [each.payload for each in self.messages]

    def close(self):
        self.client.disconnect()
        self.client.loop_stop()

    def extras(self):
        return [(each.qos, {key: getattr(each.properties, key, None) for key in EXTRAS}) for each in self.messages]
