"""The commands of the how-tos about simulations and traces run, on small networks.

Those that start a JVM, need a cluster or never end are taken out; the other tests of this folder run their like.
"""

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tests.cli.conftest import cli, home
from tests.docs.howto.pages import Cli, HowtoReader
from tests.docs.programs import daemon_in_a_realm

__all__ = ["cli", "home"]


def test_networks_are_simulated(cli: Cli, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    smaller = {"1000": "12", "200": "12", "seed=1..10": "seed=1", "seed=1..5": "seed=1", "sybils=1,4,10": "sybils=1"}
    page = HowtoReader("simulate", cli, smaller)
    page.take("--master")
    page.finish()


@pytest.mark.long
def test_traces_are_recorded_and_questioned(cli: Cli, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    reports = dict.fromkeys(("report-before", "report-after", "runs-main", "runs-branch"), "report")
    page = HowtoReader("traces", cli, {"80": "12", **reports})
    for text in ("trace collect", "trace pipeline", "trace sql", "stop --all"):
        page.take(text)
    with tempfile.TemporaryDirectory(prefix="dep2p-") as folder, daemon_in_a_realm(Path(folder)):
        monkeypatch.setenv("DEP2P_DATA_DIR", folder)
        page.meant["~/.local/share/dep2p/trace"] = f"{folder}/trace"
        page.run("trace analyze")
    page.run("simulate")
    published = cli("trace", "cat", "out", "--kind", "publish", "--json").lines[0]
    page.meant |= {"f7JaLk": published["node"][-6:], "MESSAGE": published["msg"]}
    page.run("--fail-on", codes=(1,))  # the partition costs messages
    for text in ("collect s3:", "--upload", "--master", "--remote"):
        page.take(text)
    event = {
        "type": 9,
        "peerID": "ACQIARIg" + "A" * 43 + "=",
        "timestamp": 1_700_000_000 * 10**9,
        "join": {"topic": "a"},
    }
    for name in ("trace.json", "other.json"):
        Path(name).write_text(json.dumps(event) + "\n")
    page.meant["trace.pb.gz"] = "other.json"
    page.finish()


@pytest.mark.long
@pytest.mark.real
def test_the_demo_goes_from_daemons_to_a_query(tmp_path: Path) -> None:
    environ = {name: value for name, value in os.environ.items() if not name.startswith(("PYSPARK_", "DEP2P_"))}
    demo = Path(__file__).parents[2] / "packaging/demo_spark.py"
    done = subprocess.run([sys.executable, demo, tmp_path], env=environ, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    (chat,) = json.loads((tmp_path / "report/summary.json").read_text())["topics"]
    assert (chat["messages"], chat["deliveries"]) == (10, 20)


def test_the_demo_ends_when_its_pipeline_has(tmp_path):
    import demo_spark

    with subprocess.Popen([sys.executable, "-c", "exit('no pandas')"], stderr=subprocess.PIPE, text=True) as job:
        with pytest.raises(SystemExit, match="the pipeline has ended with the status 1:\nno pandas"):
            demo_spark.wait_for({"pipeline": job}, tmp_path, "a node", lambda *_: False)
