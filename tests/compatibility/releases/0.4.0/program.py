"""A program that uses what release 0.4.0 added. It must run, unchanged, on every later release.

Each part in SHARED runs twice under asyncio: on two embedded nodes, and through two clients of real daemons. The
others use MQTT, the calls for administrators and the commands. Do not adapt it to a release.
"""

import asyncio
import contextlib
import dataclasses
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

import dep2p
import dep2p.sync
from dep2p.client import Client

DEP2P = str(Path(sys.executable).with_name("dep2p"))
ENVIRONMENT = {k: v for k, v in os.environ.items() if not k.startswith(("DEP2P_", "XDG_"))}
PATIENCE_S = 60
RESULTS = {}


@dataclasses.dataclass
class Order:
    article: str
    count: int


# Embedded nodes and daemons alike


async def retained_values(ann, bob):
    await ann.publish("state.valve", b"open", retain=True, expiry_s=3600)
    await ann.publish("state.gone", b"x", retain=True)
    await ann.publish("state.gone", b"", retain=True)
    assert {each.topic: each.body for each in await ann.retained("state.>")} == {"state.valve": b"open"}
    async with ann.subscribe("state.>", retained=True) as messages:
        value = await anext(messages)
        assert (value.body, value.is_retained) == (b"open", True)
        assert isinstance(await anext(messages), dep2p.CaughtUp)


async def handlers(ann, bob):
    orders, hooked = asyncio.Queue(), []

    @contextlib.contextmanager
    def hook(call: dep2p.HandlerCall):
        hooked.append(call.name)
        yield

    remove_hook = dep2p.add_handler_hook(hook)

    @ann.on_message("orders.>")
    async def take(order: Order) -> None:
        await orders.put(order)

    @ann.on_request("price")
    async def price(article: str):
        return dep2p.Response(b"3", headers={"currency": "EUR"})

    await ann.handlers_ready()
    await (await bob.publish_reliably("orders.a", Order("nut", 3), critical_peers=[await ann.peer_id()])).wait()
    assert await orders.get() == Order("nut", 3)
    assert await bob.request(await ann.peer_id(), "price", "nut") == b"3"
    remove_hook()
    assert "price" in hooked


async def copies(ann, bob):
    await ann.queues.of("team").create("readings", {"capture": "sensors.>"})
    await (await ann.publish_reliably("sensors.temp", b"20", wait_for=1)).wait()
    try:
        await ann.publish_reliably("sensors.temp", b"21", wait_for=2)
    except dep2p.NotCapturedError:
        return
    raise AssertionError("two copies were promised")


SHARED = (retained_values, handlers, copies)


# Daemons alone


def blocking(folder):
    with dep2p.sync.Client(data_dir=folder) as client:
        host, _, port = client.status().mqtt.addresses["listen"].rpartition(":")
        with client.subscribe("farm.>") as messages:
            paho.mqtt.publish.single("farm/barn", b"warm", qos=1, retain=True, hostname=host, port=int(port))
            message = next(messages)
        assert (message.topic, message.body) == ("farm.barn", b"warm")
        assert [each.body for each in client.retained("farm.>")] == [b"warm"]
        client.admin.create_token("pump", ["publish:sensors.{name}.>"])
        assert [each.name for each in client.admin.tokens()] == ["pump"]
        assert client.admin.revoke_token("pump").name == "pump"
        assert "dep2p_" in client.admin.metrics()


def commands(folder):
    def run(*words):
        environment = ENVIRONMENT | {"DEP2P_DATA_DIR": folder, "HOME": folder}
        done = subprocess.run([DEP2P, "--json", *words], env=environment, capture_output=True, timeout=PATIENCE_S)
        assert done.returncode == 0, f"dep2p {words}: {done.returncode} {done.stderr[-200:]}"
        return done.stdout

    run("publish", "door.front", "shut", "--retain")
    assert json.loads(run("subscribe", "door.>", "--retained", "--count", "1").splitlines()[-1])["text"] == "shut"
    run("publish", "sensors.temp", "22", "--reliable", "--copies", "1")
    with tempfile.TemporaryDirectory() as elsewhere:
        run("backup", f"{elsewhere}/monday.tar.gz")
        run("verify", f"{elsewhere}/monday.tar.gz")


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
    logging.disable(logging.WARNING)
    warnings.simplefilter("ignore", DeprecationWarning)
    with tempfile.TemporaryDirectory(prefix="dep2p-") as root:
        folders, daemons = [f"{root}/ann", f"{root}/bob"], []
        try:
            for folder in folders:
                flags = ["--listen", "/ip4/127.0.0.1/tcp/0", "--set", "node.port_mapping=off"]
                flags += ["--set", "mqtt.listen=127.0.0.1:0"]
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
    print(f"{len(RESULTS) - len(failed)} of {len(RESULTS)} parts of a program for release 0.4.0 run")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
