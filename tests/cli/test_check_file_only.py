"""A build machine can check the configuration of another machine."""

import pytest

ELSEWHERE = '[log]\nfile = "/nonexistent/dep2p.log"\n'


@pytest.mark.parametrize(
    ("text", "words", "variable", "status"),
    [
        (ELSEWHERE, [], None, 2),
        (ELSEWHERE, ["--file-only"], None, 0),
        (ELSEWHERE, [], "1", 0),
        (ELSEWHERE, [], "false", 2),
        ("", [], "perhaps", 2),
        (ELSEWHERE + "levl = 1", ["--file-only"], None, 2),
    ],
)
def test_the_option_and_the_variable_leave_out_the_machine(cli, tmp_path, monkeypatch, text, words, variable, status):
    (tmp_path / "site.toml").write_text(text)
    if variable:
        monkeypatch.setenv("DEP2P_CHECK_FILE_ONLY", variable)
    assert cli("config", "check", str(tmp_path / "site.toml"), *words).code == status
