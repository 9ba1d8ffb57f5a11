"""A real Prometheus loads the shipped files, scrapes a daemon with a token, and runs the queries of each panel."""

import json
import re
import shutil
import subprocess
import tempfile
from contextlib import closing
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.parse import quote
from urllib.request import ProxyHandler, build_opener

import anyio
import pytest

from dep2p.calls.credentials import Realm
from dep2p.client import Client
from tests.daemon.dashboard.scene import WAIT_S, reject_some, until
from tests.daemon.processes import DaemonProcess
from tests.packaging.prometheus_setup import PACKAGING, program
from tests.storage.servers import free_port

pytestmark = [pytest.mark.real, pytest.mark.timeout(400)]


def test_each_alert_about_a_node_fires_and_stays_silent() -> None:
    done = subprocess.run(
        [program("promtool"), "test", "rules", Path(__file__).with_name("node-alerts.yml")],
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stdout + done.stderr


def test_prometheus_scrapes_a_daemon_and_has_the_metrics_of_each_panel_and_alert() -> None:
    prometheus, control, web = program("prometheus"), f"127.0.0.1:{free_port()}", f"127.0.0.1:{free_port()}"

    def ask(path: str) -> Any:
        with build_opener(ProxyHandler({})).open(f"http://{web}/api/v1/{path}", timeout=WAIT_S) as answer:
            return json.load(answer)["data"]

    def is_scraped() -> bool:
        try:
            return bool(ask("query?query=dep2p_ready")["result"])
        except HTTPError as unready:
            unready.close()  # or the warning about its socket fails a later test
            return False
        except OSError:
            return False

    async def scraped_at_work(daemon: DaemonProcess, folder: Path) -> None:
        async with Client.open(daemon.socket) as client:
            await client.join_realm(Realm.generate("team"))
            await reject_some(client, "mail", ["no"])
            await client.join("chat")
            token = daemon.post("/v1/tokens", {"name": "prometheus", "rights": ["metrics"]})["secret"]
            with daemon.http() as http:
                assert http.get("/v1/monitor", headers={"authorization": f"Bearer {token}"}).status_code == 403
            check(folder, token)

    def check(folder: Path, token: str) -> None:
        config = shutil.copytree(PACKAGING / "prometheus", folder) / "prometheus.yml"
        config.write_text(config.read_text().replace("127.0.0.1:4780", control).replace("15s", "2s"))
        (folder / "dep2p.token").write_text(f"{token}\n")
        flags = [f"--config.file={config}", f"--storage.tsdb.path={folder}/data", f"--web.listen-address={web}"]
        with subprocess.Popen([prometheus, *flags]) as server:
            try:
                until(is_scraped, "Prometheus has scraped the daemon")
                (alerts,) = [group["rules"] for group in ask("rules")["groups"] if group["name"] == "dep2p-node"]
                boards = [json.loads(path.read_text()) for path in (PACKAGING / "grafana").glob("*.json")]
                queries = [
                    target["expr"] for board in boards for panel in board["panels"] for target in panel["targets"]
                ]
                assert queries and alerts
                names = set(ask("label/__name__/values"))
                for query in [*queries, *(alert["query"] for alert in alerts)]:
                    assert set(re.findall(r"\b(?:dep2p|process)_\w+", query)) <= names
                    ask("query?query=" + quote(query.replace("$instance", ".*").replace("$__rate_interval", "1m")))
            finally:
                server.kill()

    settings = ("--set", f"control.tcp={control}", "--set", f"control.tls=127.0.0.1:{free_port()}")
    with (
        tempfile.TemporaryDirectory(prefix="dep2p-") as root,
        closing(DaemonProcess(Path(root, "node"), *settings)) as daemon,
    ):
        anyio.run(scraped_at_work, daemon.wait_ready(WAIT_S), Path(root, "prometheus"))
