"""How a user writes to each store and reads from it. `put` returns only when a message is acknowledged."""

import base64
import json

from tests.compatibility.data_directories.daemons import Refused, b64, until
from tests.compatibility.data_directories.sites import Device


class Queued:
    file = "queues.sqlite"

    def prepare(self, daemon):
        daemon.call("POST", "/v1/queues", {"name": "jobs"})

    def put(self, daemon, body):
        daemon.put("jobs", "", body)

    def read(self, daemon):
        with daemon.consume("jobs", "", "workers") as (consumer, take):
            while True:
                daemon.settle(consumer, message := take(), "finish")
                yield base64.b64decode(message["body"])


class Captured:
    """The messages that the scenes begin with are each in a sealed block, without compression."""

    file = "queues.sqlite"

    def prepare(self, daemon):
        daemon.call(
            "POST", "/v1/queues?realm=farm", {"name": "history", "options": {"capture": "log.>", "compression": "none"}}
        )

    def put(self, daemon, body):
        def kept():
            return daemon.call("GET", "/v1/queues/history?realm=farm").get("kept", 0)

        # A block holds 1 MiB and needs over 64 messages, even if it ends a whole segment early.
        bodies = [body, *[bytes(10_000)] * (105 * body.endswith((b"early", b"unlucky", b"late")))]
        expected = kept() + len(bodies)
        for each in bodies:
            daemon.call("POST", "/v1/topics/log.a/messages", {"data": b64(each)})
        until(lambda: kept() == expected or daemon.call("GET", "/v1/status")["problems"], "the capture has it")
        until(lambda: kept() == expected, "the capture has it", 2)

    def read(self, daemon):
        with daemon.feed("GET", "/v1/topics/log.a/messages?since_ms=86400000") as lines:
            while True:
                yield base64.b64decode(json.loads(lines.readline()).get("data", ""))


class Retained:
    file = "queues.sqlite"

    def prepare(self, daemon):
        """A value needs nothing."""

    def put(self, daemon, body):
        daemon.call("POST", f"/v1/topics/state.{body[-12:].hex()}/messages", {"data": b64(body), "retain": True})

    def read(self, daemon):
        with Device(daemon) as device:
            device.subscribe("state/#")
            while True:
                yield from device.take(1)


class Reliable:
    file = "delivery.sqlite"

    def prepare(self, daemon):
        """Messages wait until they have a handler."""

    def put(self, daemon, body):
        daemon.call("POST", "/v1/deliveries", {"peer": daemon.peer, "name": "orders", "data": b64(body), "ttl_s": 9e4})

    def read(self, daemon):
        with daemon.feed("GET", "/v1/notifies?name=orders") as lines:
            while True:
                yield base64.b64decode(json.loads(lines.readline())["data"])


class Mqtt:
    file = "mqtt/*.sqlite"

    def prepare(self, daemon):
        with Device(daemon, "valve") as device:
            device.subscribe("commands/#")

    def put(self, daemon, body):
        with Device(daemon) as device:
            sent = device.client.publish("commands/a", body, 1)
            until(
                lambda: sent.is_published() or "no room" in str(daemon.call("GET", "/v1/status")["problems"]), "PUBACK"
            )
            sent.wait_for_publish(2)
            if not sent.is_published():
                raise Refused("no PUBACK")

    def read(self, daemon):
        with Device(daemon, "valve") as device:
            while True:
                yield from device.take(1)


ROWS = {"captured": Captured(), "queued": Queued(), "retained": Retained(), "reliable": Reliable(), "mqtt": Mqtt()}
