"""A WebSocket client needs a login on loopback too, because a reverse proxy need not say that it has passed one on."""

import os
import shutil
import subprocess
from contextlib import ExitStack

import pytest
import trio
import wsproto

from bench.harness.servers import free_port
from dep2p.config.mqtt import MqttConfig
from dep2p.config.mqtt_tables import MqttListenerConfig
from dep2p.daemon.mqtt.server import MqttServer
from dep2p.daemon.tokens import TokenTable
from dep2p.protocols.rights.right_set import RightSet
from dep2p.testing import open_nodes
from tests.daemon.mqtt.world import connect_packet

pytestmark = pytest.mark.real

_CONFIGURATIONS = {
    "nginx": """
        daemon off; master_process off; pid {folder}/pid; error_log stderr; events {{}}
        http {{ access_log off; server {{ listen 127.0.0.1:{front}; location / {{
            proxy_pass http://127.0.0.1:{back};
            proxy_http_version 1.1;
            proxy_set_header Upgrade $http_upgrade;
            proxy_set_header Connection "upgrade";
        }} }} }}
    """,
    "haproxy": "listen mqtt\n  mode http\n  bind 127.0.0.1:{front}\n  server site 127.0.0.1:{back}\n",
}


def _program(name):
    return shutil.which(name, path=f"{os.environ['PATH']}:/usr/sbin")


def _start_proxy(stack, name, folder, back):
    front, file = free_port(), folder / "proxy.conf"
    file.write_text(_CONFIGURATIONS[name].format(folder=folder, front=front, back=back))
    command = [_program(name), "-c" if name == "nginx" else "-f", file]
    stack.callback(stack.enter_context(subprocess.Popen(command)).kill)
    return front


async def _connect_when_listening(port):
    with trio.fail_after(60):
        while True:
            try:
                return await trio.open_tcp_stream("127.0.0.1", port)
            except OSError:
                await trio.sleep(0.02)


async def _is_admitted(port, password):
    framing = wsproto.WSConnection(wsproto.ConnectionType.CLIENT)

    async def exchange(event):
        await stream.send_all(framing.send(event))
        while (answer := next(framing.events(), None)) is None:
            framing.receive_data(await stream.receive_some() or None)
        return answer

    async with await _connect_when_listening(port) as stream:
        await exchange(wsproto.events.Request("mqtt.example.org", "/mqtt", subprotocols=["mqtt"]))
        connack = await exchange(wsproto.events.BytesMessage(connect_packet(version=4, password=password)))
    assert connack.data[0] == 0x20
    return connack.data[3] == 0


def _behind(name):
    return pytest.param(
        name, False, False, marks=pytest.mark.needs(bool(_program(name)), reason=f"{name} is not installed")
    )


@pytest.mark.parametrize(
    ("proxy", "is_named", "allow_anonymous"),
    [("", False, False), ("", True, False), ("", False, True), ("", True, True), *map(_behind, _CONFIGURATIONS)],
)
async def test_a_websocket_client_needs_a_login_unless_all_may_come(tmp_path, proxy, is_named, allow_anonymous):
    config = MqttConfig(websocket="127.0.0.1:0", allow_anonymous=allow_anonymous)
    if is_named:
        named = MqttListenerConfig(name="web", address="127.0.0.1:0", websocket=True, allow_anonymous=allow_anonymous)
        config = MqttConfig(listeners=(named,))
    tokens = TokenTable(tmp_path / "tokens")
    _, secret = await tokens.create("page", RightSet.parse("subscribe"))
    async with open_nodes(1) as (node,), trio.open_nursery() as nursery:
        server = MqttServer(config, node, tokens, tmp_path)
        server.listen()
        await nursery.start(server.run)
        await server._attached.wait()
        (listener,) = server.listeners.values()
        with ExitStack() as stack:
            port = _start_proxy(stack, proxy, tmp_path, listener.port) if proxy else listener.port
            admitted = [await _is_admitted(port, each) for each in (secret, "", "guess")]
        await server.stop()
    assert admitted == [True, allow_anonymous, allow_anonymous]
