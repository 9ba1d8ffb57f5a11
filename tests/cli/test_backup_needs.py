"""What ``backup``, ``restore`` and ``verify`` say about the files that a node needs, and what a restore undoes."""

import pytest

from dep2p.config.loader import load_config
from dep2p.daemon.recorded_start import open_recorded_node
from tests.cli.node_record_setup import run_node, said

SETTINGS = '[log]\nlevel = "warning"\n'


@pytest.fixture
def archive(cli, home, tmp_path):
    run_node(home)
    (home / "config.toml").write_text(SETTINGS)
    assert cli("backup", str(tmp_path / "b.tar"), "--json").json["left_out"] == []
    return str(tmp_path / "b.tar")


def test_each_file_that_only_the_daemon_knows_is_packed_or_named(cli, home, tmp_path):
    run_node(home)
    settings, guests, hidden, packed = tmp_path / "d.toml", tmp_path / "guests", home / ".passwd", home / "acl"
    for each in (guests, hidden, packed):
        each.touch()
    settings.write_text(
        f"[mqtt]\nlisten = '127.0.0.1:1883'\npassword_file = '{hidden}'\nacl_file = '{packed}'\n"
        f"[[mqtt.listeners]]\nname = 'b'\naddress = '127.0.0.1:1884'\npassword_file = '{guests}'\n"
    )
    flags = {"node.data_dir": str(home), "control.socket": "/dev/null"}
    open_recorded_node(load_config(flags=flags, config_file=settings))
    left_out = cli("backup", str(tmp_path / "b.tar"), "--json").json["left_out"]
    assert {each.partition(" (")[0] for each in left_out} == {str(settings), str(guests), str(hidden)}
    guests.unlink()
    for words in (("restore", str(tmp_path / "b.tar"), "--yes"), ("verify",)):
        text = said(cli(*words))
        assert f"cannot find {guests}" in text and text.count("cannot find") == 1


@pytest.mark.parametrize("is_named", [False, True])
@pytest.mark.parametrize("damaged", ["\0" * 20, '[log]\nlevem = "warning"\n', '[log]\nlevel = "warninf"\n'])
def test_restore_replaces_damaged_settings(cli, home, archive, monkeypatch, damaged, is_named):
    if is_named:
        monkeypatch.setenv("DEP2P_CONFIG", str(home / "config.toml"))
    (home / "config.toml").write_text(damaged)
    assert cli("restore", archive, "--yes").code == 0
    assert (home / "config.toml").read_text() == SETTINGS


def test_restore_does_not_guess_the_directory_that_damaged_settings_may_name(cli, home, archive, tmp_path, monkeypatch):
    (tmp_path / "d.toml").write_bytes(bytes(20))
    monkeypatch.setenv("DEP2P_CONFIG", str(tmp_path / "d.toml"))
    assert "not TOML" in said(cli("restore", archive, "--yes")) and not list(home.glob("replaced-*"))


@pytest.mark.parametrize("name", ["passwd", "secrets/passwd"])
def test_restore_names_links_and_what_comes_back_before_it_asks(cli, home, archive, tmp_path, name):
    (home / name).parent.mkdir(exist_ok=True)
    (home / name).symlink_to(tmp_path / "passwd")
    text = said(cli("restore", archive))
    assert f"replaces the link {home / name}" in text and (home / name).is_symlink()
    assert "keeps the removals, withdrawals, revocations and blocks" in text


@pytest.mark.parametrize("name", ["daemon.lock", "config.toml"])
def test_a_folder_without_a_node_is_not_sound(cli, tmp_path, name):
    (folder := tmp_path / "empty").mkdir()
    (folder / name).touch()
    done = cli("verify", str(folder))
    assert done.code == 1 and "holds no node" in said(done)
