"""What the two commands print of a folder."""

import json

import pytest

from dep2p.cli.framework.command import Invocation
from dep2p.cli.framework.errors import CliError
from tests.calls.files.folders import written
from tests.cli.file_transfer_io_setup import World, go


@pytest.fixture
def world(tmp_path, pair):
    made = World(tmp_path, pair)
    made.source = written(tmp_path / "scans", {"a/0.png": 1_024, "b/0.png": 1_024})
    return made


def test_the_receiver_prints_the_totals(world, capsys):
    go(world.transfer)
    assert f"{world.inbox}/scans/  2 files, 2.0 KiB: 2 sent (2.0 KiB in " in capsys.readouterr().out
    go(world.transfer)
    out = capsys.readouterr().out
    assert ": 0 sent (0 B in " in out and "2 unchanged, from" in out


def test_a_script_at_the_receiver_gets_each_file_and_then_the_totals(world, capsys):
    world.run = Invocation(json=True)
    go(world.transfer)
    *files, totals = (each for each in map(json.loads, capsys.readouterr().out.splitlines()) if each["ok"])
    assert [each["file"] for each in files] == [str(world.inbox / "scans" / each / "0.png") for each in "ab"]
    assert (totals["files"], totals["sent_files"], totals["sent_bytes"]) == (2, 2, 2_048)


@pytest.mark.parametrize("is_json", [False, True])
def test_the_sender_names_each_skipped_entry_and_fails(world, capsys, is_json):
    go(world.transfer)
    written(world.source, {"a/0.png": 5, "\udcff\x1b": b""})
    world.run = Invocation(json=is_json)
    capsys.readouterr()
    with pytest.raises(CliError, match="has arrived without 2 of its entries") as raised:
        go(world.transfer)
    assert raised.value.code == "D6009" and "the receiver may use --force" in raised.value.tries
    out, err = capsys.readouterr()
    if is_json:
        failed = [each for each in map(json.loads, out.splitlines()) if "reason" in each and "file" in each]
        assert sorted(each["reason"] for each in failed) == ["bad_name", "exists"]
    else:
        assert f"skipped {world.source}/a/0.png: a different file" in err and "\x1b" not in err
        assert "scans/  1 file, 1.0 KiB: 0 sent" in out and "1 unchanged, 2 skipped" in out
