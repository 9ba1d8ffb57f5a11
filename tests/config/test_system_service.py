"""Commands and programs find the packaged service, or are told how to reach it."""

import errno
from pathlib import Path

import pytest

from dep2p.client.link.diagnosis import unreachable
from dep2p.config import system_service
from dep2p.config.target import TargetArguments, find_daemon


@pytest.fixture
def service(tmp_path, monkeypatch):
    (tmp_path / "run").mkdir()
    monkeypatch.setattr(system_service, "SOCKET", tmp_path / "run/control.sock")
    return system_service.SOCKET


@pytest.fixture
def found(tmp_path_factory):
    environ = dict.fromkeys(("HOME", "XDG_DATA_HOME", "XDG_CONFIG_HOME"), str(tmp_path_factory.mktemp("home")))
    return lambda **given: find_daemon(TargetArguments(**given), environ)


def failure(socket, number):
    return unreachable(str(socket), socket, OSError(number, "failed"), was_sent=False)


def test_the_paths_are_those_of_the_unit():
    unit = Path(__file__).resolve().parents[2] / "packaging/dep2p.service"
    assert f" control.socket={system_service.SOCKET}\n" in unit.read_text()
    assert f" --data-dir {system_service.DATA_DIR} " in unit.read_text()


def test_the_unit_for_one_user_stops_and_restarts_alike_and_needs_no_privilege():
    def settings(name):
        lines = (Path(__file__).resolve().parents[2] / "packaging" / name).read_text().splitlines()
        return {line for line in lines if "=" in line and not line.startswith("#")}

    user = settings("dep2p-user.service")
    assert user - settings("dep2p.service") == {"ExecStart=%h/.local/bin/dep2p daemon", "WantedBy=default.target"}
    assert not [each for each in user if each.startswith(("Protect", "Private", "Capability", "DynamicUser"))]


def test_the_running_service_is_found_unless_another_daemon_is_named(service, found):
    own = found().config.socket_path  # where `dep2p daemon` would listen
    assert found().socket == service != own
    assert found(data_dir=own.parent).socket == found(context="default").socket == own
    service.parent.rmdir()
    assert found().socket == own
    assert "service" not in failure(own, errno.ENOENT).hint
    assert "systemctl" in failure(service, errno.ENOENT).hint


@pytest.mark.parametrize("file", ["node.key", "daemon.lock"])
def test_the_service_does_not_stand_in_for_a_stopped_node(service, found, file):
    data_dir = found().config.data_dir
    (data_dir / "realms").mkdir(parents=True)  # as `realm join` leaves it
    assert found().socket == service
    (data_dir / file).touch()
    assert found().socket == data_dir / "control.sock"
    assert f"--socket {service}" in failure(found().socket, errno.ENOENT).hint


def test_a_user_without_access_is_told_how_to_get_it(service, found, monkeypatch):
    monkeypatch.setattr("os.access", lambda path, mode: False)
    assert found().origin == "default"
    assert f"{service}. Use it with sudo" in failure(found().socket, errno.ENOENT).hint
    denied = failure(service, errno.EACCES)
    assert "another user" in denied.detail and "token" in denied.hint
