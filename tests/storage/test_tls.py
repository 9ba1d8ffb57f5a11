"""Each kind of server can be verified by its CA alone, and only an address that asks for that skips the host name."""

import os
import subprocess
import tempfile
from pathlib import Path

import pytest

from bench.harness import servers as harness
from dep2p.errors import StoreError
from dep2p.storage.factory import open_url
from tests.storage import servers

pytestmark = pytest.mark.real


@pytest.fixture(scope="module")
def folder():
    """Two CAs, and a certificate of the first that names no host."""
    with tempfile.TemporaryDirectory(prefix="dep2p-") as name:
        new = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 30 -subj /CN="
        for line in (
            f"{new}Other -keyout other-key.pem -out other.pem",
            f"{new}CA -keyout ca-key.pem -out ca.pem",
            f"{new}Server -keyout key.pem -out cert.pem -CA ca.pem -CAkey ca-key.pem -addext basicConstraints=CA:FALSE",
        ):
            subprocess.run(line.split(), cwd=name, check=True, capture_output=True)
        for path in (Path(name), *Path(name).iterdir()):
            path.chmod(0o755)
        yield name


def _mariadb(folder):
    server = servers.mariadb(f"--ssl-cert={folder}/cert.pem", f"--ssl-key={folder}/key.pem")
    return server, server.url + "?ssl_ca={ca}", "&ssl-mode=VERIFY_CA", ""


def _redis(folder):
    port = servers.free_port()
    options = ["--tls-port", str(port), "--tls-auth-clients", "no"]
    server = harness.redis(
        options=[*options, "--tls-cert-file", f"{folder}/cert.pem", "--tls-key-file", f"{folder}/key.pem"]
    )
    return server, f"rediss://127.0.0.1:{port}/0?ssl_ca_certs={{ca}}&ssl_check_hostname=", "false", "true"


def _postgres(folder):
    server = servers.of_kind("postgres")
    data = server._folder / "data"
    for name, source in (("server.crt", "cert.pem"), ("server.key", "key.pem")):
        (data / name).write_bytes(Path(folder, source).read_bytes())
        (data / name).chmod(0o600)
        os.chown(data / name, data.stat().st_uid, data.stat().st_gid)
    server._command += ["-c", "ssl=on"]
    return server, server.url + "?sslrootcert={ca}&sslmode=", "verify-ca", "verify-full"


@pytest.mark.parametrize(
    "make", [_mariadb, *(pytest.param(each, marks=pytest.mark.long) for each in (_postgres, _redis))]
)
def test_a_certificate_without_a_host_name_passes_only_by_request_and_with_its_own_ca(folder, make):
    server, url, by_ca, by_name = make(folder)
    server.start()
    try:
        assert open_url(url.format(ca=f"{folder}/ca.pem") + by_ca, "always").inspect()
        for ca, mode in (("ca", by_name), ("other", by_ca)):
            with pytest.raises(StoreError, match="certificate") as raised:
                open_url(url.format(ca=f"{folder}/{ca}.pem") + mode, "always").inspect()
            assert ("VERIFY_CA" in str(raised.value)) == (make is _mariadb and ca == "ca")
    finally:
        server.remove()
