"""Unchanged paho-mqtt, `mosquitto_pub` and `mosquitto_sub` on two daemons."""

import queue
import shutil
import socket
import ssl
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from paho.mqtt.client import Client, MQTTv5, MQTTv311
from paho.mqtt.enums import CallbackAPIVersion
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties
from paho.mqtt.publish import single

from bench.apps.servers import DAEMON_OPTIONS
from bench.harness.servers import free_port
from bench.messaging.daemon import directory_in
from bench.network.daemons import WAIT_S, wait_for
from dep2p import Realm, sync
from tests.forks.popen import ForkedPopen

pytestmark = pytest.mark.real
_LISTENERS = ("listen", "tls", "websocket", "websocket_tls")
_NUMBERS = [b"%d" % each for each in range(50)]


class Member:
    def __init__(self, directory):
        self.directory, self.ports = directory, {each: free_port() for each in _LISTENERS}

    def start(self):
        command = [sys.executable, "-m", "dep2p", "--data-dir", self.directory, "daemon", *DAEMON_OPTIONS]
        command += [f"--set=mqtt.{kind}=127.0.0.1:{port}" for kind, port in self.ports.items()]
        self._process = ForkedPopen([*command, "--set=mqtt.allow_anonymous=true"])

    def is_ready(self):
        with socket.socket(socket.AF_UNIX) as control, socket.socket() as mqtt:
            address = ("127.0.0.1", self.ports["listen"])
            return not (control.connect_ex(f"{self.directory}/control.sock") or mqtt.connect_ex(address))

    def kill(self):
        self._process.kill()
        self._process.wait()


@pytest.fixture(scope="module")
def members():
    realm = Realm.generate("sites")
    with ExitStack() as stack:
        pair = [Member(stack.enter_context(directory_in(realm))) for _ in range(2)]
        for each in pair:
            each.start()
            stack.callback(each.kill)
        link(*pair)
        yield pair


def link(one, other):
    wait_for("the daemons' start", lambda: one.is_ready() and other.is_ready())
    with sync.Client.open(data_dir=one.directory) as first, sync.Client.open(data_dir=other.directory) as second:
        second.connect(first.listen_addrs()[0])


class Paho:
    def __init__(self, member, version=MQTTv311, kind="listen", session=""):
        self._inbox, self._probes, answers = queue.Queue(), set(), queue.Queue()
        transport, clean = "websockets" if "websocket" in kind else "tcp", False if session else None
        client = self.client = Client(CallbackAPIVersion.VERSION2, session, clean, None, version, transport)
        if kind.endswith("tls"):
            context = ssl.create_default_context(cafile=f"{member.directory}/mqtt.crt")
            context.maximum_version = ssl.TLSVersion.TLSv1_2
            client.tls_set_context(context)
        client.on_connect = lambda _client, _data, _flags, reason, _properties: answers.put(reason)
        client.on_message = self._on_message
        client.connect("127.0.0.1", member.ports[kind])
        client.loop_start()
        assert answers.get(timeout=WAIT_S) == "Success"

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.client.disconnect()
        self.client.loop_stop()
        del self.client  # paho closes its internal sockets only when it is freed

    def _on_message(self, _client, _data, message):
        if message.payload == b"probe":
            self._probes.add(message.qos)
        else:
            self._inbox.put(message)

    def follow(self, topic, writer):
        """Subscribe, and wait until the writer's member knows of it."""
        self.client.subscribe(f"{topic}/#", 2)

        def has_arrived():
            if self._probes == {0, 1}:
                return True
            for qos in (0, 1):
                writer.client.publish(topic, b"probe", qos)
            return False

        wait_for("the subscription", has_arrived)

    def take(self, count):
        return [self._inbox.get(timeout=WAIT_S) for _ in range(count)]


@pytest.mark.long_except("4-listen", "5-websocket_tls")
@pytest.mark.parametrize("kind", _LISTENERS)
@pytest.mark.parametrize("version", [MQTTv311, MQTTv5])
def test_paho_gets_each_qos_in_order_over_each_transport(members, version, kind):
    with Paho(members[0], version, kind) as writer, Paho(members[1], version, kind) as reader:
        reader.follow(f"{kind}{version}", writer)
        topic, payloads = f"{kind}{version}/living room/v1.2", [*_NUMBERS, bytes(70_000)]
        for qos in range(3):
            for each in payloads:
                writer.client.publish(topic, each, qos)
            got = [(each.topic, each.qos, each.payload) for each in reader.take(len(payloads))]
            assert got == [(topic, qos, each) for each in payloads]


def test_paho_answers_a_request_whose_properties_are_intact(members):
    sent = Properties(PacketTypes.PUBLISH)
    sent.ResponseTopic, sent.CorrelationData, sent.ContentType = "answers/v1.0", b"\xff\0", "text/plain"
    sent.PayloadFormatIndicator, sent.UserProperty = 1, [("z", "1"), ("a", "2"), ("z", "3")]
    with Paho(members[0], MQTTv5) as caller, Paho(members[1], MQTTv5) as service:
        service.follow("questions", caller)
        caller.follow("answers", service)
        caller.client.publish("questions", b"?", 1, properties=sent)
        (question,) = service.take(1)
        service.client.publish(question.properties.ResponseTopic, b"!", properties=question.properties)
        (answer,) = caller.take(1)
        assert (answer.topic, answer.payload, answer.properties.json()) == ("answers/v1.0", b"!", sent.json())


@pytest.mark.long_except("mqttv5")
@pytest.mark.needs(shutil.which("mosquitto_pub"), reason="`make services` installs mosquitto-clients")
@pytest.mark.parametrize("version", ["mqttv311", "mqttv5"])
def test_mosquittos_clients_use_sessions_retained_messages_and_wills(members, version):
    put, get, device = (
        [f"mosquitto_{verb}", "-h", "127.0.0.1", "-p", str(members[index].ports["listen"]), "-V", version]
        for verb, index in (("pub", 0), ("sub", 1), ("sub", 0))
    )

    def run(*command, lines=()):
        return subprocess.check_output(command, input=b"\n".join([*lines, b""]), timeout=WAIT_S).splitlines()

    with Paho(members[0]) as prober, Paho(members[1]) as watcher:
        watcher.follow(version, prober)
        for qos in "12":
            topic = ("-t", f"{version}/{qos}", "-q", qos)
            session = (*get, *topic, "-c", "-i", version + qos)
            run(*session, "-E")
            run(*put, *topic, "-l", lines=_NUMBERS)
            assert run(*session, "-C", str(len(_NUMBERS))) == _NUMBERS
        valve, status = ("-t", f"{version}/valve"), f"{version}/status"
        run(*put, *valve, "-r", "-m", "open")
        wait_for("retaining", lambda: run(*get, *valve, "-C", "1", "-F", "%r %q %p") == [b"1 0 open"])
        will = ("--will-topic", status, "--will-payload", "gone", "--will-retain", "-W", str(int(WAIT_S)))
        with subprocess.Popen([*device, *valve, *will], stdout=subprocess.PIPE) as process:
            assert process.stdout.readline() == b"open\n"
            process.kill()
        assert run(*get, "-t", status, "-C", "1") == [b"gone"]


def test_acknowledged_messages_reach_a_paho_session_after_both_daemons_are_killed(members):
    one, other = members
    with Paho(one) as writer:
        with Paho(other, session="sleeper") as reader:
            reader.follow("orders", writer)
        other.kill()
        sent = [writer.client.publish("orders/1", each, 2) for each in _NUMBERS]
        wait_for("the acknowledgements", lambda: all(each.is_published() for each in sent))
    one.kill()
    for each in members:
        each.start()
    link(one, other)
    with Paho(other, session="sleeper") as reader:
        assert [each.payload for each in reader.take(len(_NUMBERS))] == _NUMBERS


@pytest.mark.long
def test_a_backup_of_a_running_site_restores_its_sessions_and_loses_no_new_message(members, tmp_path):
    one, other = members

    def run(*arguments):
        command = [sys.executable, "-m", "dep2p", "--data-dir", one.directory, *arguments]
        subprocess.run(command, check=True, timeout=WAIT_S)

    with Paho(other) as far:
        with Paho(one) as writer:
            far.follow("saved", writer)
            with Paho(one, session="saved") as reader:
                reader.follow("saved", writer)
            writer.client.publish("saved/1", b"before", 2).wait_for_publish(WAIT_S)
            run("backup", tmp_path / "b.tar")
            writer.client.publish("saved/1", b"after", 2)
            assert [each.payload for each in far.take(2)] == [b"before", b"after"]
        one.kill()
        run("restore", tmp_path / "b.tar", "--yes")
        one.start()
        link(one, other)
        with Paho(one, session="saved") as reader:
            reader.client.publish("saved/1", b"new", 2)
            assert [each.payload for each in reader.take(2)] == [b"before", b"new"]
            while (payload := far.take(1)[0].payload) != b"new":
                assert payload == b"before"  # it may still have been in the link's backlog


@pytest.mark.long
def test_the_outbox_commands_reach_a_bridge():
    with directory_in(Realm.generate("far")) as far, directory_in(Realm.generate("near")) as near, ExitStack() as stack:
        cloud, site = Member(far), Member(near)
        bridge = f'name = "a-long-name"\naddress = "127.0.0.1:{cloud.ports["listen"]}"\ntls = false\n'
        section = '[mqtt]\nlisten = "127.0.0.1:0"\n'
        Path(near, "config.toml").write_text(f'{section}[[mqtt.bridges]]\n{bridge}topics = [{{filter = "#"}}]')
        Path(far, "config.toml").write_text("[mqtt]\npacket_bytes_max = 1000")
        for each in (cloud, site):
            each.start()
            stack.callback(each.kill)
            wait_for("the daemon's start", each.is_ready)
        client = stack.enter_context(sync.Client.open(data_dir=near))
        wait_for("the bridge", lambda: client.admin.mqtt_clients().clients)
        single("photo", bytes(2_000), qos=1, hostname="127.0.0.1", port=site.ports["listen"])
        wait_for("the refusal", lambda: client.outbox.listing().lost)
        outbox, name = (sys.executable, "-m", "dep2p", "--data-dir", near, "outbox"), "$bridge/a-long-name"
        assert f"{name}:" in subprocess.check_output([*outbox, "ls", "--failed"], text=True)
        cloud.kill()
        wait_for("the outage", lambda: not any(each.connected for each in client.admin.mqtt_clients().clients))
        assert (client.outbox.replay(), client.outbox.drop()) == (1, 0)
        assert [each.topic for each in client.outbox.listing().items] == ["photo"]
        subprocess.check_call([*outbox, "drop", "--peer", name])
        assert not client.outbox.listing().items
