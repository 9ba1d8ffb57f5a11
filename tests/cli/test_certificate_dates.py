"""`dep2p config check` warns of a certificate that the daemon accepts, but its clients would not."""

import json
from datetime import timedelta

import pytest
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from tests.host.certificates import Recipe


@pytest.mark.parametrize(
    ("first_day", "last_day", "words"),
    [(-90, -1, "expired on"), (-90, 2, "expires on"), (2, 90, "is not valid before"), (-1, 90, "")],
)
def test_the_check_warns_of_dates_and_still_succeeds(cli, tmp_path, first_day, last_day, words):
    recipe = Recipe(starts=timedelta(first_day), ends=timedelta(last_day))
    pem, file = tmp_path / "site.pem", tmp_path / "site.toml"
    key = recipe.key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    pem.touch(0o600)
    pem.write_bytes(recipe.make().public_bytes(Encoding.PEM) + key)
    file.write_text(f"[mqtt]\ntls = '127.0.0.1:0'\ntls_cert_file = '{pem}'\ntls_key_file = '{pem}'")
    done = cli("config", "check", str(file))
    assert done.code == 0
    assert f"mqtt listener {words}" in done.err if words else not done.err
    assert ("warnings" in json.loads(cli("config", "check", str(file), "--json").out)) == bool(words)
