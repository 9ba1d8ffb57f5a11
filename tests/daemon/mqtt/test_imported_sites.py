"""Configurations shaped like those of well-known products do here what they do in Debian's Mosquitto."""

import ssl
from contextlib import AsyncExitStack, asynccontextmanager

import pytest
import trio

from bench.harness.servers import free_port
from dep2p.cli.commands.mosquitto_conf import import_mosquitto
from dep2p.testing import open_nodes
from tests.daemon.mqtt import beside_mosquitto_setup as beside
from tests.daemon.mqtt.beside_mosquitto_setup import (
    WAIT_S,
    certificate,
    dial,
    log_in,
    mosquitto,
    publish,
    topics_so_far,
)
from tests.daemon.mqtt.world import Site

pytestmark = beside.WITH_MOSQUITTO

THIN_EDGE = """
per_listener_settings true
listener {port} 127.0.0.1
allow_anonymous true
require_certificate false
connection edge
address 127.0.0.1:{cloud}
remote_clientid device
try_private false
cleansession true
notifications_local_only true
notification_topic health/edge
topic s/us/# out 2 c8y/ ""
topic s/ds in 2 c8y/ ""
topic twin/res/# in 1 az/ iothub/
topic events/# out 1 az/ devices/device/
topic "" out 1 test devices/device/test
topic mark/edge/out out 1
topic mark/edge/in in 1
"""
VICTRON = """
listener {port} 127.0.0.1
allow_anonymous true
connection rpc
address 127.0.0.1:{cloud}
cleansession true
notification_topic health/rpc
topic P/id/in/# in
topic P/id/out/# out
topic mark/rpc/+ both
connection vrm
address 127.0.0.1:{cloud}
bridge_protocol_version mqttv31
notification_topic health/vrm
topic N/id/# out
topic W/id/# in
topic both/# both
topic mark/vrm/+ both
"""
TOPICS = "c8y/s/us c8y/s/us/1 s/us s/ds c8y/s/ds iothub/twin/res/1 az/events/ test "
TOPICS += "P/id/in/1 P/id/out/1 N/id/1 N/x W/id/1 both/1"


class ListeningSite(Site):
    async def _run(self):
        self.server.listen()
        await super()._run()


@asynccontextmanager
async def imported_site(file, text):
    file.write_text(text)
    found = import_mosquitto(file)
    assert not found.fatal
    async with open_nodes(1) as (node,), ListeningSite(node, **found.settings).running():
        yield


async def read_until(client, wanted):
    """Return the other topics that come before all of these topics, with a payload other than 0."""
    found, wanted = [], set(wanted)
    while wanted:
        message = client.parse(*await client.read(3, wait_s=WAIT_S))
        wanted -= {message.topic} if message.payload != b"0" else set()
        found.append(message.topic)
    return [each for each in found if not each.startswith(("mark/", "health/"))]


async def crossings(broker, tmp_path, text, names):
    port, cloud = free_port(), free_port()
    async with (
        mosquitto(tmp_path / "cloud", f"listener {cloud} 127.0.0.1\nallow_anonymous true\n"),
        await dial(cloud) as far_stream,
        broker(tmp_path / "site", text.format(port=port, cloud=cloud)),
        await dial(port) as near_stream,
    ):
        far, near = await log_in(far_stream, "far", "#"), await log_in(near_stream, "near", "#")
        await read_until(near, [f"health/{each}" for each in names])
        found = []
        for sender, reader, way in ((near, far, "out"), (far, near, "in")):
            marks = [f"mark/{each}/{way}" for each in names]
            await publish(sender, [*TOPICS.split(), *marks])
            found.append(sorted(await read_until(reader, marks)))
        return found


@pytest.mark.parametrize(
    ("text", "names"), [(THIN_EDGE, ["edge"]), (VICTRON, ["rpc", "vrm"])], ids=["thin-edge", "Victron"]
)
async def test_the_same_messages_cross_the_bridges(tmp_path, text, names):
    expected = await crossings(mosquitto, tmp_path, text, names)
    assert len(expected[0]) >= 3
    assert await crossings(imported_site, tmp_path, text, names) == expected


async def test_chirpstack_has_an_open_local_listener_and_rules_for_gateways(tmp_path):
    server, gateway = certificate(tmp_path, "server"), certificate(tmp_path, "gw1")
    (tmp_path / "acl").write_text("pattern readwrite +/gateway/%u/#\npattern readwrite application/%u/#\n")
    context = ssl.create_default_context(cafile=server[0])
    context.load_cert_chain(*gateway)
    topics, found = ["eu868/gateway/gw1/up", "eu868/gateway/gw2/up", "application/1/event"], []
    for broker in (mosquitto, imported_site):
        plain, secure = free_port(), free_port()
        text = f"per_listener_settings true\nlistener {plain} 127.0.0.1\nallow_anonymous true\n"
        text += f"listener {secure} 127.0.0.1\ncafile {gateway[0]}\ncertfile {server[0]}\nkeyfile {server[1]}\n"
        text += f"require_certificate true\nuse_identity_as_username true\nacl_file {tmp_path}/acl\n"
        async with broker(tmp_path / "conf", text), AsyncExitStack() as stack:
            local, remote = [await stack.enter_async_context(await dial(each)) for each in (plain, secure)]
            secured = trio.SSLStream(remote, context, server_hostname="127.0.0.1")
            clients = await log_in(local, "server", "#"), await log_in(secured, "gateway", "#")
            accepted = [await publish(each, topics) for each in clients]
            found.append((accepted, [await topics_so_far(each) for each in clients]))
    assert found[0][0] == [[True] * 3, [True, False, False]]
    assert found[1] == found[0]
