"""Replay, publishing once, backup and restore, with a real daemon and the command line."""

import signal
from pathlib import Path

import pytest

from dep2p.cli.commands.queue.replay import parse_position
from dep2p.cli.framework.errors import CliError
from dep2p.errors import QueueNotFoundError
from dep2p.sync import Client
from tests.cli.real_daemons_setup import Person


@pytest.mark.long
@pytest.mark.real
@pytest.mark.timeout(300)
def test_a_restored_daemon_replays_and_knows_its_ids(tmp_path: Path) -> None:
    backup = str(tmp_path / "backup")
    with Person(tmp_path, "ann") as ann:
        ann.start()
        with Client(data_dir=ann.directory) as client, pytest.raises(QueueNotFoundError, match="name its realm"):
            client.queues.info("jobs")
        ann.run("queue", "create", "jobs", "--dedup-window", "1h")
        ann.run("queue", "retain", "jobs", "--time", "1d")
        first = ann.json("queue", "put", "jobs", "bill", "--id", "17", "--key", "k", "-t", "60")
        ann.run("queue", "consume", "jobs", "w", "--count", "1")
        assert "has 1 in its history" in ann.run("queue", "peek", "jobs").stderr
        assert ann.json("queue", "backup", backup)["messages"] == 1
        assert "D5303" in ann.run("queue", "restore", backup, "--yes", expect=None).stderr
        ann.run("queue", "rm", "jobs", "--yes")
        ann.kill(signal.SIGKILL)
        ann.run("queue", "restore", backup, "--yes")
        ann.start()
        assert ann.json("queue", "put", "jobs", "bill", "--id", "17") == first | {"already": True}
        lines = ann.run("queue", "browse", "jobs", "--key", "k", "--json").stdout
        ann.run("queue", "import", "jobs", "-", "--finished", data=lines)
        assert "line 2" in ann.run("queue", "import", "jobs", "-", data=lines + "{", expect=2).stderr
        assert ann.json("queue", "seek", "jobs", "w", "--to", "1h", "--yes")["messages"] == 2
        ann.run("queue", "create-channel", "jobs", "audit", "--from", first["id"])
        assert ann.run("queue", "consume", "jobs", "audit", "--count", "2", "--raw").stdout == "billbill"
        ahead = ("queue", "seek", "jobs", "w", "--to", "2100-01-01T00:00", "--yes")
        assert "--drop-unfinished" in ann.run(*ahead, expect=2).stderr
        assert ann.json("queue", "seek", "jobs", "w", "--to", "end", "--keep-unfinished", "--yes")["messages"] == 2
        assert ann.json("queue", "seek", "jobs", "w", "--to", "end", "--yes")["dropped"] == 2
        assert ann.json("queue", "seek", "jobs", "w", "--to", "start", "--yes")["messages"] == 2
        assert ann.json(*ahead, "--drop-unfinished")["dropped"] == 2
        assert "six fields" in ann.run("queue", "schedule", "set", "jobs", "s", "go", "--cron", "0 0 8 * * *").stderr
        assert "earlier ids" not in ann.run("queue", "expand", "jobs", "2").stderr
        ann.run("realm", "new", "team")
        ann.run("queue", "create", "spread", "--realm", "team", "--node", "self")
        assert "earlier ids" in ann.run("queue", "expand", "spread", "2", "--realm", "team").stderr


@pytest.mark.parametrize("text", ["", "17", "1700000000", "20260301", "00001000000001d", "2026-13-01", "yesterday"])
def test_a_text_that_may_mean_several_positions_is_refused(text: str) -> None:
    with pytest.raises(CliError, match="not a position"):
        parse_position(text, "--to")


def test_a_time_with_a_zone_is_unix_seconds() -> None:
    assert parse_position("1970-01-02T01:00+01:00", "--to") == 86_400
