"""`dep2p token show` advises a way to verify the certificate that outlasts its renewal."""

import json

from tests.daemon.http.remote_setup import authority


def test_a_certificate_of_an_authority_is_not_pinned(cli, tmp_path):
    authority(tmp_path)
    (tmp_path / "control.token").write_text("t" * 43)
    (tmp_path / "config.toml").write_text('[control]\ntls = "127.0.0.2:4781"\n')
    show = ("token", "show", "--data-dir", str(tmp_path))
    assert cli(*show).out.splitlines() == ["dep2p context add home --addr 127.0.0.1:4781 --ca system", "t" * 43]
    assert json.loads(cli(*show, "--json").out).keys() == {"addr", "fingerprint", "token"}
