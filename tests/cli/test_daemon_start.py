"""The daemon's start without Typer reads a command line as Typer does, or leaves it to Typer."""

from pathlib import Path

import pytest

from dep2p.cli import tree
from dep2p.cli.daemon_start import daemon_config
from dep2p.config.loader import Config
from dep2p.daemon import __main__ as module
from dep2p.daemon import process

TCP = "/ip4/127.0.0.1/tcp/"


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    (tmp_path / "c.toml").write_text("[node]\nmdns = true\n")


@pytest.mark.parametrize(
    "line",
    [
        "daemon",
        "--data-dir daemon daemon",
        "--data-dir a daemon --data-dir ~/b --config c.toml",
        f"daemon --listen {TCP}1 --set node.listen={TCP}2 --listen {TCP}3 --advertise {TCP}4",
        f"daemon --bootstrap {TCP}1/p2p/12D3KooWD3eckifWpRn9wQpMG9R9hX3sD158z7EqHWmweQAJU5SA",
        f"--data-dir=a daemon --listen={TCP}1 --set=log.file=a=b --trace-json t.json",
        "daemon --no-mdns --mdns",
        "daemon --config=c.toml --no-mdns",
        "daemon --log-level debug --log-level error --log-format json --set log.file=a --set log.file=a=b",
    ],
)
def test_both_read_the_same_configuration(line: str, monkeypatch: pytest.MonkeyPatch) -> None:
    by_typer: list[Config] = []
    monkeypatch.setattr(process, "run_daemon", by_typer.append)
    monkeypatch.setattr("gc.freeze", lambda: None)
    assert tree.run(line.split()) == 0
    assert by_typer == [daemon_config(line.split())]


def test_the_module_takes_the_options_of_the_command(monkeypatch: pytest.MonkeyPatch) -> None:
    started: list[Config] = []
    monkeypatch.setattr(module, "run_daemon", started.append)
    monkeypatch.setattr(module, "raise_gc_threshold", lambda: None)
    words = f"--data-dir a --listen={TCP}1 --advertise {TCP}2 --mdns --log-level debug".split()
    module.main(words)
    command = daemon_config(["daemon", *words])
    assert [(each.node, each.log) for each in started] == [(command.node, command.log)]
    assert module.main(["--set", "nothing"]) == 2 and len(started) == 1


@pytest.mark.parametrize(
    "line",
    [
        "help daemon",
        "--data-dir daemon status",
        "daemon --help",
        "daemon --mdns --json",
        "daemon --listen",
        "daemon --mdns=yes",
        "daemon --data-dir=",
        "daemon --set nothing",
        "daemon --log-level loud",
        "daemon --config missing.toml",
    ],
)
def test_typer_gets_other_commands_and_errors(line: str) -> None:
    assert daemon_config(line.split()) is None
