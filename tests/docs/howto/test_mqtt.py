"""The fleet of the MQTT how-to, from the page's own blocks: Mosquitto's clients, a worker, and MQTT.js in Chromium."""

import os
import re
import shutil
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from playwright.sync_api import expect

from bench.dashboard.browser import CHROMIUM, chromium
from dep2p.daemon.http.certificate import make_certificate
from tests.cli.real_daemons_setup import wait_for
from tests.daemon.dashboard.views import show
from tests.daemon.processes import DaemonProcess
from tests.docs.howto.pages import HOWTO, HowtoReader
from tests.storage.servers import free_port, missing

pytestmark = [pytest.mark.real, pytest.mark.timeout(600)]
ROOT = HOWTO.parents[1]
EXAMPLE = ROOT / "examples/greenhouse"
MQTT_JS = ROOT / "tests/kinds/interop/node_modules/mqtt/dist/mqtt.min.js"
WAIT_S = 60
MARKUP = "<b>kiosk</b>"
ROUND_TRIPS = """async ([south, north, clientId, password, token]) => {
    const login = { username: "page", password: token };
    const reader = await mqtt.connectAsync(south, { protocolVersion: 4, clientId, clean: false, ...login }, false);
    const writer = await mqtt.connectAsync(north, { protocolVersion: 5, username: "bed-1", password }, false);
    await reader.subscribeAsync("sensors/+/photo", { qos: 2 });
    const got = [];
    for (const qos of [2, 1, 0]) {
        const next = new Promise((take) => reader.once("message", (_topic, _body, packet) => take(packet)));
        await writer.publishAsync("sensors/bed-1/photo", "x".repeat(70000), { qos });
        got.push([(await next).qos, (await next).payload.length]);
    }
    await reader.endAsync();
    await writer.publishAsync("sensors/bed-1/photo", "for later", { qos: 1 });
    await writer.endAsync();
    return got;
}"""


class Farm:
    """The page's three machines, on free ports of loopback."""

    def __init__(self, stack, cli):
        self.stack = stack
        thread = stack.enter_context(ThreadPoolExecutor(1))  # Playwright has an event loop in this thread
        self.cli = lambda *words, **options: thread.submit(cli, *words, **options).result()
        self.reader = HowtoReader("mqtt", self.cli)
        shutil.copy(MQTT_JS, shutil.copytree(EXAMPLE, "web"))
        handler = partial(SimpleHTTPRequestHandler, directory="web")
        web = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), handler))
        threading.Thread(target=web.serve_forever).start()
        stack.callback(web.shutdown)
        self._meant = {port: str(free_port()) for port in ("1883", "8883", "8083", "8084", "4781")}
        self._meant |= dict.fromkeys(("0.0.0.0", "north", "localhost"), "127.0.0.1")
        self._meant |= {"8000": str(web.server_port), "~/.local/share/dep2p": str(Path.cwd())}
        make_certificate(Path("site.crt"), Path("site.key"), ["127.0.0.1"])
        for_browsers = self.local('websocket_tls = "0.0.0.0:8084"\norigins = ["http://localhost:8000"]\n')
        self.hub = self._start("hub", "")
        self.north = self._start("north", self.block(':8883"') + for_browsers + self.block("[control]"))
        self.south = self._start("south", self.block("websocket ="))

    def _start(self, name, settings):
        folder = Path(name).absolute()
        folder.mkdir(mode=0o700)
        (folder / "config.toml").write_text(settings)
        return self.stack.enter_context(closing(DaemonProcess(folder, f"--set=log.file={folder}.log")))

    def local(self, text):
        return re.sub("|".join(map(re.escape, self._meant)), lambda found: self._meant[found[0]], text)

    def block(self, text):
        blocks = re.findall(r"^```\w*\n(.*?)^```", (HOWTO / "mqtt.md").read_text(), re.M | re.S)
        return self.local(next(each for each in blocks if text in each))

    def type(self, daemon, text):
        return self.reader.run(text, "--data-dir", str(daemon.data_dir)).out

    def ask(self, daemon, line):
        return self.cli(*line.split(), "--data-dir", str(daemon.data_dir)).out.strip()

    def spawn(self, *words):
        environment = {"PATH": os.environ["PATH"], "DEP2P_DATA_DIR": str(self.hub.data_dir)}
        child = subprocess.Popen(words, env=environment, stdout=subprocess.PIPE, text=True, start_new_session=True)
        self.stack.enter_context(child)
        self.stack.callback(os.killpg, child.pid, signal.SIGKILL)
        return child.stdout


@pytest.fixture
def farm(cli, tmp_path_factory, monkeypatch):
    if not (CHROMIUM and shutil.which("mosquitto_sub") and shutil.which("curl") and MQTT_JS.exists()):
        missing("Chromium, Mosquitto's clients, curl or MQTT.js is not installed: make services interop-peer")
    monkeypatch.chdir(tmp_path_factory.mktemp("farm"))
    with ExitStack() as stack:
        farm = Farm(stack, cli)
        for daemon in (farm.hub, farm.north, farm.south):
            daemon.wait_ready(3 * WAIT_S)
        yield farm


@pytest.mark.long
def test_the_page_builds_a_fleet(farm):
    for text in ("realm new", "--name north", "--name south"):
        farm.type(farm.hub, text)
    farm.type(farm.north, "join")
    farm.type(farm.south, "join")
    farm.type(farm.north, "token create")
    shutil.copy("north/mqtt.crt", ".")
    assert "waiting" in farm.spawn(sys.executable, EXAMPLE / "worker.py").readline()
    wait_for("the worker's subscription", lambda: farm.north.get("/v1/topics/sensors.bed-1.temp").get("peers"))
    device = farm.spawn("sh", "-c", farm.block("mosquitto_pub") + "echo $?")
    for _ in range(2):
        assert device.readline() in ("0\n", "commands/bed-1/fan on\n")
    wait_for("the link between the sites", lambda: farm.south.get("/v1/mqtt/clients")["sites"])
    assert "31.5" in farm.type(farm.south, "subscribe")

    expect.set_options(timeout=WAIT_S * 1000)
    with chromium() as browser:
        page = browser.new_page(ignore_https_errors=True, viewport={"width": 1360, "height": 820})
        page.set_default_timeout(WAIT_S * 1000)
        token = farm.type(farm.south, "token create greenhouse").strip()
        watch_with_mqtt_js(farm, page, token)
        use_plain_http(farm, page)
        assert device.readline() == "commands/bed-1/fan off\n"
        given = [*map(farm.local, ("ws://localhost:8083", "wss://north:8084")), MARKUP]
        got = page.evaluate(ROUND_TRIPS, [*given, Path("bed-1.token").read_text().strip(), token])
        assert got == [[qos, 70_000] for qos in (2, 1, 0)]
        find_the_backlog(farm, page)


def watch_with_mqtt_js(farm, page, token):
    page.goto(farm.local("http://localhost:8000"))
    page.get_by_label("Broker").fill(farm.local("ws://localhost:8083"))
    page.get_by_label("Token").fill(token)
    page.get_by_role("button").click()
    expect(page.get_by_role("status")).to_have_text("connected")
    for text in ("sensors/bed-1/temp: 31.5", "commands/bed-1/fan: on"):
        expect(page.locator("ul")).to_contain_text(text)


def use_plain_http(farm, page):
    token = farm.ask(farm.north, "token create page --rights subscribe:sensors.>")
    page.route(re.compile("access_token"), lambda route: route.fulfill(status=502), times=1)
    with page.expect_console_message(lambda line: line.text == "sensors.bed-1.temp 31.5"):
        page.evaluate("token => {" + farm.block("EventSource") + "}", token)
    with page.expect_console_message(lambda line: line.text == "sensors.bed-1.temp 24.0"):
        assert '"sent_to"' in farm.spawn("sh", "-c", farm.block("curl").strip() + " --tls-max 1.2").read()
    expect(page.locator("ul")).to_contain_text("sensors/bed-1/temp: 24.0")


def find_the_backlog(farm, page):
    def backlogs():
        return {each["client_id"]: each["backlog"] for each in farm.south.get("/v1/mqtt/clients")["clients"]}

    wait_for("the absent client's message", lambda: backlogs()[MARKUP] == 1)
    listed = farm.type(farm.south, "mqtt clients")
    assert (
        re.search(rf"{MARKUP} +away +persistent[ -]+greenhouse +1 +0 +sensors/\+/photo", listed) and "north" in listed
    )
    assert re.search(r"MQTT .* Clients  1 +Sessions  2", farm.ask(farm.south, "status"))
    assert "--mqtt" in farm.cli("mqtt", "clients", "--data-dir", str(farm.hub.data_dir)).err
    with farm.south.http() as http:
        assert 'dep2p_mqtt_backlog_messages{receiver="clients"} 1.0' in http.get("/metrics").text
    dashboard = page.context.browser.new_page(viewport=page.viewport_size)
    dashboard.goto(farm.south.post("/v1/dashboard/logins")["url"])
    expect(dashboard.get_by_role("status", name="Connection")).to_have_text("live")
    for address, text in (("mqtt", MARKUP), ("mqtt-sites", "north")):
        show(dashboard, address, text)
        dashboard.screenshot(path=ROOT / f"build/screenshots/{address}.png")


@pytest.mark.long
def test_the_demo_ends_by_itself():
    done = subprocess.run([sys.executable, ROOT / "packaging/demo_mqtt.py"], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
