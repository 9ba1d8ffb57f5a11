"""What a deployment does to a daemon: volumes, secrets of a group, probes, renewals and reloads."""

import os
import signal
import socket
import ssl
from types import SimpleNamespace

import httpx
import ifaddr
import pytest
from cryptography import x509

from dep2p.base.system.permissions import is_group_volume
from dep2p.daemon.http.certificate import ListenerCertificate, make_certificate
from dep2p.daemon.lock import prepare_data_dir
from dep2p.daemon.problems import Problem
from dep2p.host.transports.tcp import has_ipv6
from tests.cli.real_daemons_setup import Person, wait_for
from tests.storage.servers import free_port


@pytest.mark.parametrize(
    ("owner", "group", "mode", "is_volume"),
    [
        (0, 4001, 0o2775, True),
        (0, 4001, 0o2777, True),
        (0, 4001, 0o1777, False),
        (0, 4001, 0o755, False),
        (0, 7, 0o2775, False),
        (1000, 4001, 0o2775, False),
    ],
)
def test_only_root_gives_a_volume_to_a_group(monkeypatch, owner, group, mode, is_volume):
    for name, value in (("geteuid", 4001), ("getegid", 4001), ("getgroups", [])):
        monkeypatch.setattr(os, name, lambda value=value: value)
    assert is_group_volume(SimpleNamespace(st_uid=owner, st_gid=group, st_mode=mode)) == is_volume


def test_a_start_closes_its_own_secrets_and_no_other_file(tmp_path):
    data, given = tmp_path / "data", tmp_path / "given"
    (data / "lost+found").mkdir(parents=True)
    data.chmod(0o775)
    prepare_data_dir(data)
    for file in (given, data / "control.token"):
        file.touch()
        file.chmod(0o660)
    (data / "node.key").symlink_to(given)
    prepare_data_dir(data)
    assert [each.stat().st_mode & 0o777 for each in (data, data / "control.token", given)] == [0o700, 0o600, 0o660]
    tmp_path.chmod(0o755)
    with pytest.raises(Problem, match="holds other files"):
        prepare_data_dir(tmp_path)


def test_a_generated_certificate_names_the_machine_and_stays_when_its_address_changes(tmp_path, monkeypatch, caplog):
    address = ifaddr.IP("192.0.2.7", 24, "lan")
    monkeypatch.setattr(ifaddr, "get_adapters", lambda: [ifaddr.Adapter("lan", "lan", [address])])
    monkeypatch.setattr(socket, "gethostname", lambda: "pi.example")
    certificate = ListenerCertificate("mqtt", "auto", "auto", tmp_path)
    certificate.serve(["0.0.0.0"])
    certificate.warn_of_missing_addresses(["0.0.0.0"])
    made = certificate.file.read_bytes()
    names = x509.load_pem_x509_certificate(made).extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert {"pi.example", "pi.local", "192.0.2.7"} <= set(names.get_values_for_type(x509.DNSName))
    assert "192.0.2.7" in map(str, names.get_values_for_type(x509.IPAddress)) and not caplog.text
    address.ip = "192.0.2.8"
    certificate.serve(["0.0.0.0"])
    certificate.warn_of_missing_addresses(["0.0.0.0"])
    assert certificate.file.read_bytes() == made and "connect to 192.0.2.8 will refuse" in caplog.text


@pytest.mark.real
@pytest.mark.timeout(600)
@pytest.mark.unforked  # a daemon loads these listeners only on demand
def test_a_daemon_answers_probes_and_takes_new_certificates_and_logins(tmp_path_factory):
    root = tmp_path_factory.mktemp("pod")
    secret, ports = root / "secret", {each: free_port() for each in ("control.tls", "mqtt.tls", "nsq.https")}

    def mount(version):  # as Kubernetes does, by exchanging a link
        make_certificate(root / version / "crt", root / version / "key", ["127.0.0.1"])
        (root / version / "token").write_text(version * 8)
        for each in (root / version).iterdir():
            each.chmod(0o440)
        (root / "next").symlink_to(version)
        (root / "next").replace(secret)

    def status_with(token):
        return client.get("/healthz", headers={"Authorization": f"Bearer {token}"}).status_code

    def reload():
        before = log.read_text().count("reread")
        pod.daemon.send_signal(signal.SIGUSR1)
        wait_for("the reload", lambda: log.read_text().count("reread") > before)

    mount("old")
    host, probes = "[::]" if has_ipv6() else "127.0.0.1", free_port()
    settings = [f"control.probes={host}:{probes}", f"control.token_file={secret}/token"]
    for name, port in ports.items():
        section = name.partition(".")[0]
        settings += [
            f"{name}={host}:{port}",
            f"{section}.tls_cert_file={secret}/crt",
            f"{section}.tls_key_file={secret}/key",
        ]
    trust, url = ssl.create_default_context(cafile=secret / "crt"), f"https://127.0.0.1:{ports['control.tls']}"
    limits = httpx.Limits(keepalive_expiry=None)
    with (
        Person(root, "pod") as pod,
        httpx.Client(base_url=url, verify=trust, limits=limits, timeout=60, trust_env=False) as client,
    ):
        pod.start(*(f"--set={each}" for each in settings))
        log, tokens = pod.directory / "daemon.log", pod.directory / "tokens.json"
        for path, status in (("healthz", 200), ("readyz", 200), ("v1/status", 404), ("metrics", 404)):
            answer = client.get(f"http://127.0.0.1:{probes}/{path}", headers={"Connection": "close"})
            assert (answer.status_code, answer.content) == (status, b"")
        issued = pod.run("token", "create", "app", "--rights", "publish:a").stdout.strip()
        assert status_with("old" * 8) == 200

        mount("new")
        for port in ports.values():
            assert ssl.get_server_certificate(("127.0.0.1", port)) == (secret / "crt").read_text()
        assert status_with("old" * 8) == 200  # on the first connection: this client would refuse a second

        tokens.write_text("{")
        reload()
        assert status_with("new" * 8) == status_with(issued) == 200 and "previous logins stay" in log.read_text()
        tokens.unlink()
        reload()
        trust.load_verify_locations(secret / "crt")
        assert status_with("old" * 8) == status_with(issued) == 401
