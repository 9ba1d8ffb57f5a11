"""The recipes of remote.md on a real daemon: nginx in front of it, and the rotation of a token."""

import json
import re
import shutil
import signal
import ssl
import subprocess
from contextlib import ExitStack, closing

import anyio
import httpx
import pytest

from bench.network.daemons import wait_for
from dep2p.client import Client, FeedResumed
from dep2p.daemon.http.certificate import make_certificate
from tests.daemon.processes import DaemonProcess
from tests.docs.howto.pages import HOWTO
from tests.storage.servers import free_port
from tests.tools import missing

pytestmark = [pytest.mark.real, pytest.mark.timeout(300)]


class Site:
    """A daemon behind nginx, both with the page's configuration."""

    def __init__(self, folder, stack):
        self._folder, self._stack = folder, stack
        self.address, self.cert = f"127.0.0.1:{free_port()}", folder / "fullchain.pem"
        self.proxy_log = folder / "nginx.log"
        make_certificate(self.cert, folder / "privkey.pem", ["127.0.0.1"])
        text = (HOWTO / "remote.md").read_text().partition("## Behind nginx")[2]
        text = text.replace(":4780", f":{free_port()}").replace("listen 443", f"listen {self.address}")
        blocks = dict(re.findall(r"```(toml|nginx)\n(.*?)```", text.replace("/etc/ssl/bus", str(folder)), re.S))
        (folder / "d").mkdir(mode=0o700)
        (folder / "d/config.toml").write_text(blocks["toml"])
        self._start_nginx(blocks["nginx"])
        self.start_daemon()

    def _start_nginx(self, server):
        program = shutil.which("nginx") or shutil.which("/usr/sbin/nginx") or missing("no nginx: make services")
        folder, kinds = self._folder, ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        paths = " ".join(f"{kind}_temp_path {folder}/{kind};" for kind in kinds)
        (folder / "nginx.conf").write_text(
            f"daemon off; pid {folder}/pid; error_log {self.proxy_log} notice; events {{}}\n"
            f"http {{ access_log off; {paths}\n{server} }}"
        )
        self.nginx = self._stack.enter_context(subprocess.Popen([program, "-e", "stderr", "-c", folder / "nginx.conf"]))
        self._stack.callback(self.nginx.terminate)
        wait_for("the start of nginx", (folder / "pid").exists)

    def start_daemon(self):
        self.daemon = self._stack.enter_context(closing(DaemonProcess(self._folder / "d"))).wait_ready(120)

    def restart_daemon(self):
        self.daemon.end()
        wait_for("a 502", lambda: "Connection refused" in self.proxy_log.read_text())
        self.start_daemon()

    def reload_proxy(self):
        self.nginx.send_signal(signal.SIGHUP)
        wait_for("the reload", lambda: "gracefully shutting down" in self.proxy_log.read_text())

    def issue(self, *rights):
        return self.daemon.post("/v1/tokens", {"name": "app", "rights": rights})["secret"]


@pytest.fixture
def site(tmp_path, cli, monkeypatch):
    with ExitStack() as stack:
        site = Site(tmp_path, stack)
        monkeypatch.setenv("DEP2P_DATA_DIR", str(site.daemon.data_dir))
        assert cli("realm", "new", "team").code == 0
        yield site


def test_programs_survive_a_restart_of_the_daemon_and_a_reload_of_nginx(site):
    token = site.issue("subscribe", "publish", "serve", "request", "queue-consume", "queue-publish")
    site.daemon.post("/v1/queues", {"name": "jobs"})
    peer, heard, done, changes = site.daemon.get("/v1/status")["peer_id"], [], set(), []

    async def until(what, condition):
        await anyio.to_thread.run_sync(wait_for, what, condition)

    async def use(client, disturb):
        """Half of the jobs are done before the disturbance, and the others are running or waiting."""
        jobs, may_go_on = [f"{disturb.__name__} {number}".encode() for number in range(20)], anyio.Event()

        async def work(job):
            if job.body in jobs[10:]:
                await may_go_on.wait()
            done.add(job.body)

        async with client.queues.queue("jobs").consumer("workers", work):
            for job in jobs:
                await client.queues.publish("jobs", job)
            await until("the first jobs", lambda: done >= set(jobs[:10]))
            await anyio.to_thread.run_sync(disturb)
            may_go_on.set()
            await until("all jobs", lambda: done >= set(jobs))
            await until("three resumed feeds", lambda: sum(isinstance(each, FeedResumed) for each in changes) >= 3)
        await client.publish("news", jobs[0])
        await until("the message", lambda: jobs[0] in heard)
        assert await client.request(peer, "price", b"") == b"12"

    async def main():
        async with Client.open(tcp=site.address, token=token, ca_file=str(site.cert)) as client:
            client.watch_feeds(changes.append)

            @client.on_message("news")
            async def hear(message):
                heard.append(message.body)

            @client.on_request("price")
            async def price(request):
                return b"12"

            await client.handlers_ready()
            await use(client, site.restart_daemon)
            await use(client, site.reload_proxy)

    anyio.run(main)


def test_a_durable_reader_goes_on_with_a_rotated_token(site, cli):
    assert cli("queue", "create", "history", "--realm", "team", "--capture", "orders").code == 0
    path, trust = "/v1/topics/orders/messages", ssl.create_default_context(cafile=site.cert)
    with httpx.Client(base_url=f"https://{site.address}", verify=trust, trust_env=False, timeout=60) as http:
        for data in ("MQ==", "Mg=="):
            site.daemon.post(path, {"data": data, "reliable": True, "wait_s": 60})
            headers = {"authorization": f"bEARER {site.issue('subscribe')}"}
            with http.stream("GET", f"{path}?durable=billing&confirm=0", headers=headers) as feed:
                lines = map(json.loads, feed.iter_lines())
                assert next(line["data"] for line in lines if "data" in line) == data
                assert cli("token", "revoke", "app").code == 0
                assert list(lines)[-1]["error"]["code"] == "D1008"
