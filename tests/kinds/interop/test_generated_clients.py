"""Clients that are generated from the OpenAPI document publish, receive and acknowledge a job on a real daemon."""

import json
import os
import shutil
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from tests.daemon.processes import DaemonProcess
from tests.storage.servers import free_port
from tests.tools import missing

pytestmark = [pytest.mark.real, pytest.mark.long, pytest.mark.timeout(600)]
TOOLS = Path(__file__).with_name("openapi")
PYTHON_PROGRAM = """
import base64, sys
from generated import AuthenticatedClient
from generated.api.queues import post_queues_by_queue_channels_by_channel_ack as ack
from generated.api.queues import post_queues_by_queue_channels_by_channel_receive as receive
from generated.api.queues import post_queues_by_queue_messages as publish
from generated.models import AckMessages, NewQueueMessage, ReceiveMessages

with AuthenticatedClient(base_url=sys.argv[1], token=sys.argv[2]) as client:
    published = publish.sync("jobs", client=client, body=NewQueueMessage(body="aGk="))
    (job,) = receive.sync("jobs", "workers", client=client, body=ReceiveMessages()).messages
    assert job.id == published.id
    ack.sync("jobs", "workers", client=client, body=AckMessages(handles=[job.handle]))
    print(base64.b64decode(job.body).decode())
"""


def run(*command):
    path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])  # for Node.js
    env = os.environ | {"PATH": path, "no_proxy": "*"}
    done = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def installed(name):
    if not (TOOLS / name).exists():
        missing(f"{name} is not installed: make client-generators")
    return TOOLS / name


def python_client():
    Path("config.yml").write_text("post_hooks: []")  # formatting takes longer than all the rest
    options = ("--path=openapi.json", "--meta=none", "--config=config.yml", "--output-path=generated")
    run(installed("venv/bin/openapi-python-client"), "generate", *options)
    return installed("venv/bin/python"), "-c", PYTHON_PROGRAM


def typescript_client():
    Path("node_modules").symlink_to(installed("node_modules"))
    for name in ("job.ts", "package.json"):
        shutil.copy(TOOLS / name, name)
    run("node_modules/.bin/openapi-typescript", "openapi.json", "-o", "api.ts")
    run("node_modules/.bin/tsc", "--strict", "--skipLibCheck", "--module", "nodenext", "job.ts")
    return "node", "job.js"


@pytest.mark.parametrize("generate", [python_client, typescript_client])
def test_a_generated_client_does_a_job(tmp_path, monkeypatch, generate):
    monkeypatch.chdir(tmp_path)
    address = f"127.0.0.1:{free_port()}"
    with closing(DaemonProcess(tmp_path / "d", env={"DEP2P_CONTROL_TCP": address})) as daemon:
        daemon.wait_ready()
        Path("openapi.json").write_text(json.dumps(daemon.get("/v1/openapi.json")))
        daemon.post("/v1/queues", {"name": "jobs"})
        token = daemon.post("/v1/tokens", {"name": "app", "rights": ["queue-publish", "queue-consume"]})["secret"]
        assert run(*generate(), f"http://{address}", token) == "hi\n"
        (channel,) = daemon.get("/v1/queues/jobs")["channels"]
        assert (channel["ready"], channel["in_flight"], channel["finished"]) == (0, 0, 1)
