"""`dep2p config check` and the daemon refuse the same settings."""

import os
import socket
import subprocess
import sys

import pytest

from dep2p.config.loader import load_config
from dep2p.daemon.preflight import check_start
from dep2p.errors import ConfigError

pytestmark = pytest.mark.real
ANY = "127.0.0.1:0"
REFUSED = {
    "mqtt.listen=0.0.0.0:0": "unencrypted",
    f"mqtt.tls={ANY} mqtt.tls_cert_file=text": "set together",
    **{
        f"{s}.{key}={ANY} {s}.tls_cert_file=text {s}.tls_key_file=text": "not a PEM file"
        for s, key in (("mqtt", "tls"), ("control", "tls"), ("nsq", "https"))
    },
    f"nsq.https={ANY} nsq.tls_client_ca_file=none": "is missing",
    f"nsq.listen={ANY} nsq.lookupd=127.0.0.1:4160": "both ports",
    "mqtt.listen=127.0.0.1:28833 control.tcp=localhost:28833": "28833",
    "control.probes=192.0.2.77:0": "cannot listen",
    f"control.tcp={ANY} control.token_file=text": "read by others",
    "control.socket=text": "not a socket",
    "node.listen=/ip4/127.0.0.1/tcp/0/tls/ws": "without a certificate",
    "node.listen=/dns4/localhost/tcp/0": "an IP address",
    "node.bootstrap=/ip4/127.0.0.1/tcp/1/p2p/nobody": "nobody",
    "node.wss_ca_file=text": "not a PEM file",
    "node.key_file=text": "not a dep2p key file",
    "log.file=none/log": "cannot open",
    "pubsub.trace_json=.": "a directory",
    "trace.enabled=true trace.dir=text/trace": "text",
    "queues.store=redis://127.0.0.1:port": "malformed",
}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "text").write_text("some words")
    (tmp_path / "text").chmod(0o644)


def flags(settings, data_dir):
    usual = {"node.data_dir": str(data_dir), "node.listen": "/ip4/127.0.0.1/tcp/0"}
    return usual | dict(each.split("=") for each in settings.split())


@pytest.mark.parametrize("settings", REFUSED)
def test_the_check_refuses(settings, data_dir):
    config = load_config(flags=flags(settings, data_dir))
    with pytest.raises(ConfigError, match=REFUSED[settings]):
        check_start(config)


@pytest.mark.long
@pytest.mark.parametrize("settings", REFUSED)
def test_the_daemon_refuses(settings, data_dir):
    words = [f"--set={name}={value}" for name, value in flags(settings, data_dir).items()]
    done = subprocess.run([sys.executable, "-m", "dep2p", "daemon", *words], capture_output=True, text=True, timeout=60)
    assert done.returncode and REFUSED[settings] in done.stderr


def test_the_check_writes_nothing_and_accepts_a_port_in_use(data_dir):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        settings = f"mqtt.tls=127.0.0.1:{taken.getsockname()[1]} nsq.https={ANY} control.tls={ANY} log.file=log"
        check_start(load_config(flags=flags(settings, data_dir / "new")))
    assert os.listdir() == ["text"] and not (data_dir / "new").exists()
