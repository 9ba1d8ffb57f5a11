"""The real Home Assistant follows 30 plugs at another site through Wi-Fi drops, an outage and a kill."""

import json
import socket
import subprocess
import time
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
from paho.mqtt.client import Client
from paho.mqtt.enums import CallbackAPIVersion

from bench.network.daemons import wait_for
from bench.network.lab import Lab, run_in, why_not
from tests.kinds.interop.home_assistant.sites import start_site, start_sites

HERE = Path(__file__).resolve().parent
INSTALLED = HERE.parents[3] / "build/home-assistant"
STEADY_POLLS = 15
"""Seconds for which the states must stay right, since a late will could spoil them."""
pytestmark = [pytest.mark.real, pytest.mark.long, pytest.mark.timeout(1_200)]


class Plug:
    """Its will has QoS 1 and its birth message QoS 0, so the two take different ways."""

    def __init__(self, site, name):
        self.name, self.state, self.connects, self.has_power = name, "off", 0, True
        client = self.client = Client(CallbackAPIVersion.VERSION2, name)
        client.will_set(f"{name}/status", "offline", 1, retain=True)
        client.on_connect = self._announce
        client.on_message = lambda _client, _data, message: self.switch(message.payload.decode().lower())
        client.reconnect_delay_set(0.1, 1)
        client.connect_async("127.0.0.1")
        run_in(site.host.namespace, client.loop_start)

    def _announce(self, *_):
        topics = {"state_topic": "~/state", "command_topic": "~/set", "availability_topic": "~/status"}
        config = json.dumps({"~": self.name, "name": self.name, **topics})
        self.client.subscribe(f"{self.name}/set")
        self.client.publish(f"homeassistant/switch/{self.name}/config", config, retain=True)
        self.client.publish(f"{self.name}/status", "online", retain=True)
        self.switch(self.state)
        self.connects += 1

    def switch(self, state):
        self.state = state
        self.client.publish(f"{self.name}/state", state.upper(), retain=True)

    def drop(self):
        self.client.socket().shutdown(socket.SHUT_RDWR)

    def unplug(self):
        self.client.loop_stop()
        self.drop()
        self.has_power = False

    def close(self):
        self.client.disconnect()
        self.client.loop_stop()


def states_of(home, toggled=()):
    print(*(each.name for each in toggled), file=home.stdin, flush=True)
    return json.loads(home.stdout.readline())


def expect_states(home, plugs, *, is_cut_off=False):
    true = {each.name: each.state if each.has_power and not is_cut_off else "unavailable" for each in plugs}
    right = 0
    for _ in range(150):
        right = right + 1 if (shown := states_of(home)) == true else 0
        if right == (1 if is_cut_off else STEADY_POLLS):
            return
        time.sleep(1)
    pytest.fail(f"Home Assistant does not settle; it differs in {sorted(shown.items() ^ true.items())}")


@pytest.mark.needs((INSTALLED / "locked").exists(), reason="run `make home-assistant`")
def test_home_assistant_ends_with_the_true_state_of_every_plug(tmp_path):
    if reason := why_not():
        pytest.skip(reason)
    (tmp_path / "configuration.yaml").touch()
    with Lab() as lab, ExitStack() as stack:
        house, barn, office = start_sites(lab, stack, tmp_path, 3)
        command = house.host.command(INSTALLED / "bin/python", HERE / "instance.py", tmp_path, "1883", "8123")
        home = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True))
        stack.callback(home.kill)
        plugs = [stack.enter_context(closing(Plug(barn, f"plug{each}"))) for each in range(30)]
        expect_states(home, plugs)

        states_of(home, plugs[::2])
        wait_for("the commands", lambda: all(each.state == "on" for each in plugs[::2]))
        for _ in range(3):
            for each in plugs:
                each.connects = 0
                each.drop()
            wait_for("reconnecting", lambda: all(each.connects for each in plugs))
        expect_states(home, plugs)

        lab.partition([barn.host], [house.host, office.host])
        plugs[0].unplug()
        plugs[1].switch("on")
        plugs[2].drop()
        expect_states(home, plugs, is_cut_off=True)
        plugs[3].switch("on")
        plugs[4].drop()
        lab.heal()
        expect_states(home, plugs)

        for killed, changed in ((barn, plugs[5]), (house, plugs[7])):
            killed.close()
            expect_states(home, plugs, is_cut_off=True)
            changed.switch("on")
            start_site(killed)
            expect_states(home, plugs)
