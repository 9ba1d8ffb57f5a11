"""`make demo-mqtt`: the fleet of docs/howto/mqtt.md, with a hub, two sites, MQTT devices and a Python worker.

It runs on loopback in a temporary directory, ends by itself, and exits with 1 if a step fails.
"""

import json
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Generator
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from queue import Empty, SimpleQueue

from demo import STEP_TIMEOUT_S, Person, expect
from paho.mqtt.client import Client
from paho.mqtt.enums import CallbackAPIVersion

WORKER = Path(__file__).resolve().parents[1] / "examples/greenhouse/worker.py"
ORIGIN = "http://localhost:8000"


class DemoDevice:
    """A paho client with a persistent session, which prints what it does."""

    def __init__(self, name: str, port: int, token: str) -> None:
        self._name, self._port = name, port
        self._events = SimpleQueue[str]()
        self.mqtt = Client(CallbackAPIVersion.VERSION2, name, clean_session=False, reconnect_on_failure=False)
        self.mqtt.username_pw_set(name, token)
        self.mqtt.on_connect = lambda _client, _data, _flags, reason, _more: self._events.put(f"connects: {reason}")
        self.mqtt.on_subscribe = lambda _client, _data, _id, _reasons, _more: self._events.put("has subscribed")
        self.mqtt.on_message = lambda _client, _data, got: self._events.put(f"gets {got.topic} {got.payload.decode()}")

    @contextmanager
    def online(self, topic_filter: str | None = None) -> Generator[None]:
        """Stay connected during the block, and then vanish without DISCONNECT."""
        self.mqtt.connect("127.0.0.1", self._port)
        self.mqtt.loop_start()
        self.wait_until("connects: Success")
        if topic_filter:
            self.mqtt.subscribe(topic_filter, qos=1)
            self.wait_until("has subscribed")
        yield
        self.mqtt.loop_stop()
        if connection := self.mqtt.socket():
            connection.close()
        print(f"  {self._name} loses its connection")

    def report(self, celsius: str) -> None:
        """Publish a retained reading at QoS 1."""
        topic = f"sensors/{self._name}/temp"
        print(f"  {self._name} publishes {topic} {celsius}")
        self.mqtt.publish(topic, celsius, qos=1, retain=True).wait_for_publish(STEP_TIMEOUT_S)

    def wait_until(self, wanted: str) -> None:
        """Print the client's events up to this one."""
        event = ""
        while event != wanted:
            try:
                event = self._events.get(timeout=STEP_TIMEOUT_S)
            except Empty:
                raise SystemExit(f"the demo expected that {self._name} {wanted}") from None
            print(f"  {self._name} {event}")


def free_ports(count: int) -> list[int]:
    """Return distinct unused ports of loopback."""
    with ExitStack() as stack:
        return [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(count)]


def issue(site: Person, name: str, rights: str) -> str:
    """Create a token, and return its secret."""
    return site.run("token", "create", name, "--rights", rights, "-q").strip()


@contextmanager
def worker_on(member: Person) -> Generator[None]:
    """Run the example's worker during the block."""
    print(f"\n{member.name}$ python examples/greenhouse/worker.py &")
    with subprocess.Popen([sys.executable, WORKER], env=member.environment, stdout=subprocess.PIPE, text=True) as child:
        try:
            assert child.stdout is not None
            expect("waiting", child.stdout.readline())
            yield
        finally:
            child.terminate()


def first_event(port: int, token: str) -> str:
    """Send the request of a browser's EventSource, and return the first reading."""
    with closing(HTTPConnection("127.0.0.1", port, timeout=STEP_TIMEOUT_S)) as page:
        path = f"/v1/topics/sensors.*.temp/messages?retained=1&access_token={token}"
        page.request("GET", path, headers={"Accept": "text/event-stream", "Origin": ORIGIN})
        line = page.getresponse().readline().decode()
    expect('"topic"', line)
    event = json.loads(line.removeprefix("data: "))
    print(f"  the page gets {event['topic']} {event['data']}")
    return str(event["data"])


def site_options(port: int, *settings: str) -> list[str]:
    """Return the options of a daemon that asks MQTT clients for tokens, as it would beyond loopback."""
    return [f"--set={each}" for each in (f"mqtt.listen=127.0.0.1:{port}", "mqtt.auth=always", *settings)]


def main() -> None:
    """Build the fleet, and show what it does when clients and sites fail."""
    started = time.monotonic()
    north_port, south_port, web_port = free_ports(3)
    for_pages = (f"control.tcp=127.0.0.1:{web_port}", f"control.origins={ORIGIN}")
    with (
        tempfile.TemporaryDirectory(prefix="dep2p-demo-") as root,
        Person("hub", Path(root)) as hub,
        Person("north", Path(root), *site_options(north_port)) as north,
        Person("south", Path(root), *site_options(south_port, *for_pages)) as south,
    ):
        for member in (hub, north, south):
            member.wait_until_ready()
        print("A hub and two sites run. Each site has an MQTT listener.")
        hub.run("realm", "new", "farm", "-q")
        for site in (north, south):
            site.run("realm", "join", "-", "-q", data=hub.run("realm", "invite", "--name", site.name, "-q"))
        own_topics = "publish:sensors.{name}.>,subscribe:commands.{name}.>"
        sensor = DemoDevice("bed-1", north_port, issue(north, "bed-1", own_topics))
        sensor.mqtt.will_set("sensors/bed-1/status", "offline", qos=1)
        token = issue(south, "display", "subscribe:sensors.>")
        display = DemoDevice("display", south_port, token)

        with worker_on(hub), sensor.online("commands/bed-1/#"):
            with display.online("sensors/#"):
                north.run("mqtt", "clients")
                print("\nA reading in the north reaches the south, and the worker on the hub answers it.")
                sensor.report("31.5")
                display.wait_until("gets sensors/bed-1/temp 31.5")
                sensor.wait_until("gets commands/bed-1/fan on")
            print("\nA web page in the south asks for the retained readings, by Server-Sent Events.")
            expect("31.5", first_event(web_port, token))
            print("\nThe display's session keeps its messages while it is away.")
            sensor.report("24.0")
            sensor.wait_until("gets commands/bed-1/fan off")
            expect("away", south.run("mqtt", "clients"))
            with display.online():
                display.wait_until("gets sensors/bed-1/temp 24.0")
                print("\nThe north loses power. After about ten seconds, the south publishes the device's will.")
                north.daemon.kill()
                display.wait_until("gets sensors/bed-1/status offline")
    print(f"\nThe demo is over: everything worked, in {time.monotonic() - started:.0f} s.")


if __name__ == "__main__":
    main()
