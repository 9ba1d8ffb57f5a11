"""A program that uses what release 0.6.0 added. It must run, unchanged, on every later release.

Each part in SHARED runs twice under asyncio: on two embedded nodes, and through two clients of real daemons. The
others use MQTT and the commands. Do not adapt it to a release.
"""

import asyncio
import json
import logging
import os
import subprocess
import sys
import tempfile
import time
import traceback
import warnings
from pathlib import Path

import paho.mqtt.publish
import paho.mqtt.subscribe

import dep2p
import dep2p.sync
from dep2p.client import Client

DEP2P = str(Path(sys.executable).with_name("dep2p"))
ENVIRONMENT = {k: v for k, v in os.environ.items() if not k.startswith(("DEP2P_", "XDG_"))}
PATIENCE_S = 60
RESULTS = {}


# Embedded nodes and daemons alike


async def history_and_its_end(ann, bob):
    await ann.queues.of("team").create("readings", {"capture": "sensors.>", "compression": "zlib"})
    before_s = time.time()
    await (await bob.publish_reliably("sensors.temp", b"20", critical_peers=[await ann.peer_id()])).wait()
    async with ann.subscribe("sensors.>", since_s=3600, caught_up=True) as messages:
        message = await anext(messages)
        assert message.body == b"20" and before_s - 1 <= message.published_at_s <= time.time()
        assert isinstance(await anext(messages), dep2p.CaughtUp)


async def presence(ann, bob):
    async with ann.watch_topic_peers("chat") as changes:
        assert not await anext(changes)
        async with bob.subscribe("chat"):
            assert set(await anext(changes)) == {await bob.peer_id()}


SHARED = (history_and_its_end, presence)


# Daemons alone


def blocking(folder):
    with dep2p.sync.Client(data_dir=folder) as client:
        (address,) = client.status().mqtt.addresses.values()
        host, _, port = address.rpartition(":")
        broker = {"hostname": host, "port": int(port)}
        with client.subscribe("guests.>") as messages:
            paho.mqtt.publish.single("barn", b"warm", qos=1, retain=True, **broker)
            assert next(messages).topic == "guests.barn"
        assert paho.mqtt.subscribe.simple("barn", client_id="lamp", clean_session=False, **broker).payload == b"warm"


def commands(folder):
    def run(*words):
        environment = ENVIRONMENT | {"DEP2P_DATA_DIR": folder, "HOME": folder}
        done = subprocess.run([DEP2P, "--json", *words], env=environment, capture_output=True, timeout=PATIENCE_S)
        assert done.returncode == 0, f"dep2p {words}: {done.returncode} {done.stderr[-200:]}"
        return done.stdout

    with tempfile.TemporaryDirectory() as elsewhere:
        file = Path(elsewhere, "mosquitto.conf")
        file.write_text("listener 1884 127.0.0.1\nallow_anonymous true\npersistence true\n")
        imported = json.loads(run("mqtt", "import", file))
    assert imported["section"]
    assert json.loads(run("mqtt", "end-session", "lamp", "--yes"))["lost"] == 0
    run("config", "check", "--file-only")


async def part(label, call):
    try:
        await asyncio.wait_for(call, PATIENCE_S)
        RESULTS[label] = None
    except Exception:
        RESULTS[label] = traceback.format_exc()


async def embedded(realm):
    async with Client.embedded(realm) as ann, Client.embedded(realm, bootstrap=await ann.listen_addrs()) as bob:
        for each in SHARED:
            await part(f"embedded: {each.__name__}", each(ann, bob))


async def with_daemons(realm, folders):
    async with Client.open(data_dir=folders[0]) as ann, Client.open(data_dir=folders[1]) as bob:
        await ann.join_realm(realm), await bob.join_realm(realm)
        await bob.connect((await ann.listen_addrs())[0])
        for each in SHARED:
            await part(f"client: {each.__name__}", each(ann, bob))
        for each in (blocking, commands):
            await part(each.__name__, asyncio.to_thread(each, folders[0]))


def main():
    logging.disable(logging.ERROR)
    warnings.simplefilter("ignore", DeprecationWarning)
    with tempfile.TemporaryDirectory(prefix="dep2p-") as root:
        folders, daemons = [f"{root}/ann", f"{root}/bob"], []
        try:
            for folder in folders:
                flags = ["--listen", "/ip4/127.0.0.1/tcp/0", "--set", "node.port_mapping=off"]
                listener = 'name="guests", address="127.0.0.1:0", prefix="guests/", allow_anonymous=true'
                flags += ["--set", f"mqtt.listeners=[{{{listener}}}]", "--set", "mqtt.failover=false"]
                flags += ["--set", "node.report_health=false"]
                command = [DEP2P, "--data-dir", folder, "daemon", *flags]
                daemons.append(subprocess.Popen(command, env=ENVIRONMENT | {"HOME": root}, stderr=subprocess.DEVNULL))
            asyncio.run(embedded(dep2p.Realm.generate("team")))
            deadline = time.monotonic() + PATIENCE_S
            while not all(Path(folder, "control.sock").exists() for folder in folders) and time.monotonic() < deadline:
                time.sleep(0.05)
            asyncio.run(with_daemons(dep2p.Realm.generate("team"), folders))
        finally:
            for daemon in daemons:
                daemon.kill()
                daemon.wait()
    failed = {label: why for label, why in RESULTS.items() if why}
    for label, why in failed.items():
        print(f"FAILED {label}: {why}")
    print(f"{len(RESULTS) - len(failed)} of {len(RESULTS)} parts of a program for release 0.6.0 run")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
