"""Sites behind NAT with five planted faults, as their hub shows them: in `check`, in Chromium and in Prometheus."""

import json
import shutil
import socket
import subprocess
import time
from contextlib import ExitStack
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import ProxyHandler, build_opener

import pytest

from bench.dashboard.browser import chromium
from bench.network.daemons import daemons_on, wait_for
from bench.network.internet import Internet
from bench.network.lab import run_in
from tests.daemon.dashboard.views import show
from tests.packaging.prometheus_setup import PACKAGING, program

pytestmark = [pytest.mark.real, pytest.mark.long, pytest.mark.timeout(1_200)]

FAULTS = {
    "attic": ("disk", ""),
    "barn": ("delays", ""),
    "cellar": ("refusals", "mqtt_logins_refused"),
    "dairy": ("refusals", "mqtt_bridge_connections_failed"),
    "east": ("down", ""),
}
"""The kind and cause that each site's fault has."""
BUSY = "loop_blocked"
"""The finding that a busy machine adds."""
CHECK = ("check", "--ignore", BUSY, "--timeout", "30")
MQTT = "--set=mqtt.listen=127.0.0.1:1883"
WRONG_LOGIN = b"\x10\x15\x00\x04MQTT\x04\xc2\x00\x3c\x00\x03pan\x00\x01u\x00\x01p"


class Fleet:
    """A hub with Prometheus and the shipped rules, and a leaf behind a router for each fault."""

    def __init__(self, lab, root, stack):
        self.lab, self.stack, self.next_send_s = lab, stack, 0.0
        internet = Internet(lab, rtt_s=0.02)
        self.sites = {"hub": internet.site("hub"), **{name: internet.site(name, "symmetric") for name in FAULTS}}
        daemons = stack.enter_context(daemons_on(root, *(each.host for each in self.sites.values())))
        self.daemons = dict(zip(self.sites, daemons, strict=True))
        self.hub, self.disk = self.daemons["hub"], self.daemons["attic"].data_dir
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=2g,mode=700", "tmpfs", self.disk], check=True)
        stack.callback(subprocess.run, ["umount", "--lazy", self.disk], check=True)
        self.cloud = self.serve(
            "dairy", shutil.which("mosquitto", path="/usr/sbin") or program("mosquitto"), "-p", "1884"
        )
        (root / "passwords").touch(0o600)
        subprocess.run([program("mosquitto_passwd"), "-b", root / "passwords", "other", "secret"], check=True)
        settings = {
            "hub": ["--set=control.tcp=127.0.0.1:4780"],
            "cellar": [MQTT, f"--set=mqtt.password_file={root}/passwords"],
            "dairy": [MQTT, *(f"--set=mqtt.bridge{each}" for each in ("=127.0.0.1:1884", "_tls=false", "_out=up/#"))],
        }
        for name, daemon in self.daemons.items():
            daemon.start("--set=node.port_mapping=off", "--set=control.over_realm=true", *settings.get(name, ()))
            daemon.wait_started()
            if daemon is self.hub:
                daemon.run("realm", "new", "farm")
            else:
                daemon.run("realm", "join", "-", stdin=self.hub.run("realm", "invite", "--leaf", "--name", name).stdout)
        folder = shutil.copytree(PACKAGING / "prometheus", root / "prometheus")
        (folder / "dep2p.token").write_text(self.hub.run("token", "create", "prometheus", "--rights", "metrics").stdout)
        flags = [f"--config.file={folder}/prometheus.yml", f"--storage.tsdb.path={folder}/data"]
        self.serve("hub", program("prometheus"), *flags, "--web.listen-address=127.0.0.1:9090", "--log.level=warn")

    def serve(self, site, *command):
        server = self.stack.enter_context(subprocess.Popen(self.sites[site].host.command(*command)))
        self.stack.callback(server.kill)
        return server

    def series(self, query):
        def ask():
            with build_opener(ProxyHandler({})).open(f"http://127.0.0.1:9090/api/v1/query?query={query}") as answer:
                return [each["metric"] for each in json.load(answer)["data"]["result"]]

        try:
            return run_in(self.hub.host.namespace, ask)
        except HTTPError as unready:
            unready.close()  # or the warning about its socket fails a later test
            return []
        except OSError:  # it is still starting
            return []

    def alerted(self):
        firing = self.series('ALERTS{alertstate="firing",alertname="Dep2pMemberFinding"}')
        return {each["member"] for each in firing if FAULTS[each["member"]] == (each["kind"], each.get("cause", ""))}

    def plant_faults(self):
        def log_in():
            for _ in range(25):
                with socket.create_connection(("127.0.0.1", 1883)) as device:
                    device.sendall(WRONG_LOGIN)
                    assert device.recv(4)[3], "the login is refused"

        self.add_to_backlog()
        run_in(self.sites["cellar"].host.namespace, log_in)
        subprocess.run(
            ["mount", "-o", f"remount,size={shutil.disk_usage(self.disk).used + 2**20}", self.disk], check=True
        )
        with pytest.raises(OSError, match="No space"):
            (self.disk / "video").write_bytes(bytes(2**23))
        self.cloud.kill()
        self.sites["dairy"].host.run(program("mosquitto_pub"), "-t", "up/milk", "-m", "1", "-q", "1", "--repeat", "7")
        self.lab.partition(
            [self.sites["east"].uplink], [each.uplink for name, each in self.sites.items() if name != "east"]
        )

    def add_to_backlog(self):
        """Keep a message about to expire, since waiting alone is no fault."""
        if time.monotonic() >= self.next_send_s:
            self.next_send_s = time.monotonic() + 15
            options = "--reliable", "--timeout", "0", "--ttl", "330s"
            self.daemons["barn"].run("send", self.hub.peer_id, "unread", "1", *options)

    def look_in_chromium(self):
        screenshots = Path(__file__).resolve().parents[3] / "build" / "screenshots"
        with chromium() as browser:
            page = browser.new_page(viewport={"width": 1400, "height": 700})
            page.goto(self.hub.run("dashboard", "--read-only", "--no-open").stdout.strip())
            page.get_by_text("There are findings at").wait_for()
            page.screenshot(path=screenshots / "fleet-overview.png")
            show(page, "health", "Report age")
            page.screenshot(path=screenshots / "fleet-health.png")
            return {name: page.locator("tr", has_text=name).inner_text() for name in FAULTS}


def test_five_faults_of_sites_show_at_the_hub_and_a_healthy_fleet_shows_none(lab, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    with ExitStack() as stack:
        fleet = Fleet(lab, tmp_path, stack)
        hub = fleet.hub
        while len(fleet.series("dep2p_member_report_age_seconds")) < len(FAULTS):
            time.sleep(1)
        while not fleet.series("dep2p_uptime_seconds>105"):  # the rules spare a hub that has just started
            time.sleep(1)
        assert "5 of 5 other members have a report" in hub.run(*CHECK, "--realm", "farm").stdout
        assert not fleet.series(f'ALERTS{{kind!="{BUSY}",alertname!="Dep2pLoopBlocked"}}')

        assert "ledger" not in hub.run("doctor", "--realm", "farm").stdout

        fleet.plant_faults()
        planted_s, seen = time.monotonic(), set()
        while seen != set(FAULTS):
            for name in fleet.alerted() - seen:
                print(f"{name}: an alert fires {time.monotonic() - planted_s:.0f} s after the fault", flush=True)
                seen.add(name)
            fleet.add_to_backlog()
            time.sleep(1)

        texts = dict(zip(FAULTS, ("disk is full", "are delayed", "logins of MQTT", "MQTT bridge", "down"), strict=True))
        checked = hub.run(*CHECK, "--realm", "farm", is_checked=False)
        doctor = hub.run("doctor", "--realm", "farm", is_checked=False).stdout
        print(checked.stdout, doctor)
        rows = run_in(hub.host.namespace, fleet.look_in_chromium)
        assert checked.returncode == 2
        for name, text in texts.items():
            assert any(name in line and text in line for line in checked.stdout.splitlines()[1:])
            assert text in rows[name] and text.replace("down", "not reached") in doctor
        assert "with 7 messages waiting" in next(line for line in checked.stdout.splitlines() if "dairy" in line)
        wait_for(
            "the bridge's finding",
            lambda: "for the MQTT bridge" in fleet.daemons["dairy"].run(*CHECK, is_checked=False).stdout,
        )
        assert "attic" not in hub.run(*CHECK, is_checked=False).stdout
        assert "peer_name=east" in (hub.data_dir / "lab.log").read_text()

        token = fleet.daemons["cellar"].run("token", "create", "barn", "--rights", "observe").stdout
        barn = fleet.daemons["barn"]  # from behind one router to behind another
        barn.run("context", "add", "cellar", "--member", "cellar", stdin=token)
        assert "mqtt_logins_refused +25" in barn.run("--context", "cellar", *CHECK, is_checked=False).stdout
