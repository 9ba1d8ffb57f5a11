"""Three sites with paho clients, under kills and partitions: ``python -m bench.mqtt.faults --minutes 10``."""

import argparse
import itertools
import random
import shutil
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from pathlib import Path

from paho.mqtt.client import Client, MQTTMessage
from paho.mqtt.enums import CallbackAPIVersion, MessageState, MQTTErrorCode, MQTTProtocolVersion
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

from bench.harness.processes import WorkerError
from bench.network.daemons import LabDaemon, daemons_on
from bench.network.lab import Lab, run_in, why_not
from dep2p.realm.credentials import Realm

_SITES = 3
_TICK_S = 0.5
_PATIENCE_S = 120.0
_SHARED_VALUES = 8


class ExactlyOnceClient(Client):
    """At its second attempt to reconnect, paho-mqtt 2.1 forgets that it has sent PUBREL, and repeats the PUBLISH.

    A server that has got the PUBREL must take that for a new message.
    """

    def reconnect(self) -> MQTTErrorCode:
        with self._out_message_mutex:
            for message in self._out_messages.values():
                if message.state == MessageState.MQTT_MS_RESEND_PUBREL:
                    message.state = MessageState.MQTT_MS_WAIT_FOR_PUBCOMP
        return super().reconnect()


class _Device:
    """A client with a persistent session, which publishes numbers and reads those of all devices."""

    def __init__(self, site: LabDaemon, version: MQTTProtocolVersion) -> None:
        self.site = site
        self.name = f"{site.host.name}-{version.name}"
        self.sent = Counter[str]()
        self.got = defaultdict[str, list[int]](list)
        self.retained: dict[str, bytes] = {}
        self._awaited: dict[str, int] = {}
        self._answered: set[int] = set()
        is_v5 = version is MQTTProtocolVersion.MQTTv5
        self.client = ExactlyOnceClient(
            CallbackAPIVersion.VERSION2, self.name, None if is_v5 else False, protocol=version
        )
        self.client.on_message = self._on_message
        self.client.on_publish = self._on_answer
        self.client.reconnect_delay_set(1, 1)
        if is_v5:
            properties = Properties(PacketTypes.CONNECT)  # type: ignore[no-untyped-call]
            properties.SessionExpiryInterval = 3_600
            self.client.connect_async("127.0.0.1", clean_start=False, properties=properties)
        else:
            self.client.connect_async("127.0.0.1")
        run_in(site.host.namespace, self.client.loop_start)  # its thread inherits the namespace

    def close(self) -> None:
        self.client.disconnect()
        self.client.loop_stop()

    def _on_answer(self, _client: Client, _data: object, packet_id: int, *_rest: object) -> None:
        self._answered.add(packet_id)

    def _on_message(self, _client: Client, _data: object, message: MQTTMessage) -> None:
        if message.retain:
            self.retained[message.topic] = message.payload
        elif not message.topic.startswith("values/"):
            self.got[message.topic].append(int(message.payload))

    @property
    def is_settled(self) -> bool:
        """Whether it is connected, and all its messages are acknowledged."""
        return self.client.is_connected() and self._answered.issuperset(self._awaited.values())

    def publish(self, topic: str, qos: int, *, removes: bool = False) -> None:
        """Publish the topic's next number."""
        self.sent[topic] += 1
        self._answered.discard(self._awaited.get(topic, 0))  # packet ids are reused
        is_value = topic.startswith("values/")
        text = f"{self.name} {self.sent[topic]}" if is_value else str(self.sent[topic])
        self._awaited[topic] = self.client.publish(topic, "" if removes else text, qos, is_value).mid

    def read_retained(self) -> dict[str, bytes]:
        """Return the site's retained values. They precede a message that is published after the subscription."""
        self.retained, marker = {}, f"numbers/marker/{self.name}"
        self.client.subscribe("values/#", 1)
        self.publish(marker, 1)
        _wait("reading the retained values", lambda: self.sent[marker] in self.got[marker])
        return self.retained


def _wait(what: str, condition: Callable[[], bool], meanwhile: Callable[[], object] = lambda: None) -> None:
    deadline = time.monotonic() + _PATIENCE_S
    while not condition():
        if time.monotonic() > deadline:
            raise WorkerError(f"{what} did not finish in {_PATIENCE_S:g} s")
        meanwhile()
        time.sleep(_TICK_S)


def judge(got: Sequence[int], sent: int, qos: int) -> Counter[str]:
    """Count the faults in what one subscriber got of the numbers from 1 to ``sent``."""
    first = list(dict.fromkeys(got))
    return +Counter(
        lost=len(set(range(1, sent + 1)).difference(first)),
        reordered=sum(earlier > later for earlier, later in itertools.pairwise(first)),
        repeated_qos2=len(got) - len(first) if qos == 2 else 0,
    )


class _Outages:
    def __init__(self, lab: Lab, sites: list[LabDaemon], devices: list[_Device], seed: int) -> None:
        self._lab, self._sites, self._devices = lab, sites, devices
        self._random = random.Random(seed)
        self._streams = [(each, f"numbers/{qos}/{each.name}", qos) for each in devices for qos in (1, 2)]
        self.counts = Counter[str]()

    def run(self, seconds: float) -> None:
        """Raises WorkerError if a promise is broken."""
        self._subscribe()
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            self._kill()
            self._partition(min(45.0, seconds / 4))
            self._kill()
        _wait("acknowledging", lambda: all(each.is_settled for each in self._devices))
        self.counts["acknowledged"] = sum(each.sent[topic] for each, topic, _ in self._streams)
        try:
            _wait("delivery", lambda: not self._faults()["lost"])
            _wait("the repair of retained values", self._values_agree)
        finally:
            self.counts += self._faults()
        if self._faults():
            raise WorkerError(f"messages were repeated or reordered: {', '.join(self._faulty_streams())}")

    def _subscribe(self) -> None:
        """Subscribe once only, so that a lost session shows, and wait until all sites know of it."""
        devices = self._devices
        _wait("connecting", lambda: all(each.is_settled for each in devices))
        for each in devices:
            each.client.subscribe("numbers/#", 2)

        def greet() -> None:
            for each in devices:
                each.publish(f"numbers/hello/{each.name}", 1)

        _wait("subscribing", lambda: all(len(each.got) == len(devices) for each in devices), greet)

    def _publish(self) -> None:
        ready = [each for each in self._devices if each.is_settled]
        for device, topic, qos in self._streams:
            if device in ready:
                device.publish(topic, qos)
        for device in self._random.sample(ready, min(1, len(ready))):
            device.publish(f"values/{self._random.randrange(_SHARED_VALUES)}", 1, removes=self._random.random() < 0.2)
            device.publish(f"values/{device.name}/{len(device.sent)}", 1)  # never overwritten, so that a loss shows

    def _work(self, seconds: float) -> None:
        for _ in range(round(seconds / _TICK_S)):
            self._publish()
            time.sleep(_TICK_S)

    def _kill(self) -> None:
        site = self._random.choice(self._sites)
        self._work(self._random.uniform(1, 4))
        self._publish()
        time.sleep(self._random.expovariate(50))  # in the middle of the exchanges
        if site.process.poll() is not None:
            raise WorkerError(f"the daemon of {site.host.name} has exited")
        site.close()
        self.counts["kills"] += 1
        self._work(self._random.uniform(0, 4))
        start_site(site)
        _wait("reconnecting", lambda: all(each.client.is_connected() for each in self._devices), self._publish)

    def _partition(self, longest_s: float) -> None:
        alone, *others = (each.host for each in self._random.sample(self._sites, _SITES))
        self._lab.partition([alone], others)
        self.counts["partitions"] += 1
        if self._random.random() < 0.5:
            self._kill()
        self._work(self._random.uniform(1, longest_s))
        wanted = [
            (reader.got[topic], author.sent[topic] + 2)  # the second is sent only when the first is acknowledged
            for author, topic, _ in self._streams
            for reader in self._devices
            if reader.site is author.site
        ]
        _wait("local traffic in a partition", lambda: all(number in got for got, number in wanted), self._publish)
        self._lab.heal()

    def _faults(self) -> Counter[str]:
        faults = Counter[str]()
        for (author, topic, qos), reader in itertools.product(self._streams, self._devices):
            faults += judge(list(reader.got[topic]), author.sent[topic], qos)
        return faults

    def _faulty_streams(self) -> list[str]:
        return [
            f"{topic} at {reader.name}"
            for (author, topic, qos), reader in itertools.product(self._streams, self._devices)
            if judge(list(reader.got[topic]), author.sent[topic], qos)
        ]

    def _values_agree(self) -> bool:
        first, *others = (each.read_retained() for each in self._devices[::2])
        lasting = {topic for each in self._devices for topic in each.sent if topic.startswith(f"values/{each.name}")}
        self.counts["retained"] = len(first)
        self.counts["retained_lost"] = len(lasting - first.keys())
        self.counts["retained_different"] = sum(len(first.items() ^ each.items()) for each in others)
        return not (self.counts["retained_lost"] or self.counts["retained_different"])


def start_site(site: LabDaemon, *options: str) -> None:
    """Start a site, or start it again."""
    site.start("--mqtt", "--set", "node.port_mapping=off", *options)


def start_sites(lab: Lab, stack: ExitStack, root: Path, count: int) -> list[LabDaemon]:
    """Start the sites of a new realm, each on a machine of its own."""
    switch, realm = lab.switch("lan"), Realm.generate("bench")
    hosts = [lab.host(f"s{number}", [f"192.0.2.{number + 1}/24"], switch) for number in range(count)]
    sites = stack.enter_context(daemons_on(root, *hosts))
    for site in sites:
        (site.data_dir / "realms").mkdir(mode=0o700)
        realm.save(site.data_dir / "realms" / "bench.realm")
    start_site(sites[0])
    sites[0].wait_started()
    for site in sites[1:]:
        start_site(site, "--bootstrap", f"/ip4/192.0.2.1/tcp/4001/p2p/{sites[0].peer_id}")
    return sites


def _run(root: Path, seconds: float, seed: int) -> None:
    with Lab() as lab, ExitStack() as stack:
        sites = start_sites(lab, stack, root, _SITES)
        versions = (MQTTProtocolVersion.MQTTv311, MQTTProtocolVersion.MQTTv5)
        devices = [stack.enter_context(closing(_Device(site, each))) for site in sites for each in versions]
        outages = _Outages(lab, sites, devices, seed)
        try:
            outages.run(seconds)
        finally:
            print(", ".join(f"{name} {count}" for name, count in outages.counts.items()))


def main(arguments: list[str]) -> int:
    """Return 0 if every promise held. Otherwise the daemons' files and logs are kept."""
    parser = argparse.ArgumentParser(prog="python -m bench.mqtt.faults", description=__doc__)
    parser.add_argument("--minutes", type=float, default=10.0, metavar="N", help="how long faults go on; 10 by default")
    parser.add_argument("--seed", type=int, default=1, help="the seed for the choice of faults")
    options = parser.parse_args(arguments)
    if reason := why_not() if options.minutes > 0 else "--minutes must be above 0":
        parser.error(reason)
    root = Path(tempfile.mkdtemp(prefix="dep2p-mqtt-"))
    try:
        _run(root, 60 * options.minutes, options.seed)
    except WorkerError as error:
        print(f"{error}; the logs are in {root}", file=sys.stderr)
        return 1
    shutil.rmtree(root)
    print("Nothing was lost or reordered, nothing came twice at QoS 2, and the retained values agree.")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
