"""The TLS loader of all listeners: its explanations, the rule for keys, and renewals."""

import base64
import re

import pytest
from cryptography.hazmat.primitives import serialization as keys

from dep2p.daemon.http.certificate import make_certificate
from dep2p.host.server_tls import ServerTls


def pair(folder):
    make_certificate(folder / "crt", folder / "key", ["localhost"])
    return folder / "crt", folder / "key"


@pytest.mark.parametrize("which", [0, 1], ids=["certificate", "key"])
@pytest.mark.parametrize(
    ("cause", "change"),
    [
        ("is empty", lambda pem: b""),
        ("is cut short", lambda pem: pem[:100]),
        ("is damaged", lambda pem: pem.replace(b"\n", b" ")),
        ("is not a PEM file", lambda pem: pem.decode().encode("utf-16")),
        ("is binary", lambda pem: base64.b64decode(pem.split(b"-----")[2])),
        ("is not a PEM file", base64.b64encode),
        ('holds "PUBLIC KEY"', lambda pem: re.sub(b"CERTIFICATE|PRIVATE KEY", b"PUBLIC KEY", pem)[:100]),
    ],
)
def test_an_unusable_file_is_named_with_its_cause(tmp_path, which, cause, change):
    files = pair(tmp_path)
    files[which].write_bytes(change(files[which].read_bytes()))
    with pytest.raises(OSError, match=re.escape(f"{files[which]} {cause}")):
        ServerTls(*files)


def test_a_key_may_be_its_groups_but_not_everyones_and_has_no_password(tmp_path):
    cert, key = pair(tmp_path)
    key.chmod(0o644)
    with pytest.raises(OSError, match="can be read by others"):
        ServerTls(cert, key)
    key.chmod(0o640)
    assert ServerTls(cert, key).dates().file == cert
    form = keys.Encoding.PEM, keys.PrivateFormat.PKCS8, keys.BestAvailableEncryption(b"word")
    key.write_bytes(keys.load_pem_private_key(key.read_bytes(), None).private_bytes(*form))
    with pytest.raises(OSError, match="has a password"):
        ServerTls(cert, key)


def test_half_a_renewal_keeps_the_old_certificate_and_is_logged_once(tmp_path, caplog):
    old, new = pair(tmp_path), pair(tmp_path / "new")
    tls = ServerTls(*old)
    first = tls.context()
    new[0].replace(old[0])
    assert tls.context() is tls.context() is first
    assert caplog.text.count("do not belong together") == 1
    new[1].replace(old[1])
    assert tls.context() is tls.context() is not first
