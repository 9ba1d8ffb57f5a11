"""What the two commands print of a folder."""

import json
from contextlib import aclosing, nullcontext, suppress
from types import SimpleNamespace

import anyio
import pytest

from dep2p.cli.commands.stream.receive import receive
from dep2p.cli.commands.stream.send import FileDestination, send, send_file
from dep2p.cli.framework.command import Invocation
from dep2p.cli.framework.errors import CliError
from tests.calls.files.folders import written
from tests.cli.file_transfer_io_setup import ANN, BOB, World, go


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
    assert raised.value.code == "D6009" and "send it under another name" in raised.value.tries
    out, err = capsys.readouterr()
    if is_json:
        failed = [each for each in map(json.loads, out.splitlines()) if "reason" in each and "file" in each]
        assert sorted(each["reason"] for each in failed) == ["bad_name", "exists"]
    else:
        assert f"skipped {world.source}/a/0.png: a different file" in err and "\x1b" not in err
        assert "scans/  1 file, 1.0 KiB: 0 sent" in out and "1 unchanged, 2 skipped" in out and "has no --force" in err


def test_no_error_advises_force_to_a_receiver_that_has_it(world, capsys):
    go(world.transfer)
    written(world.inbox, {"scans/taken": None})
    written(world.source, {"taken": 1})
    with pytest.raises(CliError) as raised:
        go(lambda: world.transfer(force=True))
    err = capsys.readouterr().err
    assert "is a directory" in err and "--force" not in err + " ".join(raised.value.tries)


@pytest.mark.parametrize("is_whole", [False, True])
def test_once_fails_after_a_folder_with_skipped_entries_as_its_sender_does(world, is_whole):
    written(world.source, {"good" if is_whole else "bad\n": 1})
    mine, theirs = world.pair(ANN, BOB, "dep2p.file")

    async def streams():
        yield theirs
        await anyio.sleep_forever()

    async def send():
        destination = FileDestination(SimpleNamespace(stream=lambda *_, **__: mine), BOB, "dep2p.file", 10, None)
        with suppress(CliError):
            await send_file(world.run, destination, world.source)

    async def both(body):
        async with aclosing(streams()) as accepted, anyio.create_task_group() as tasks:
            tasks.start_soon(send)
            try:
                await body(SimpleNamespace(accept=lambda *_, **__: nullcontext(accepted)))
            except CliError as error:
                return error.code

    codes = []
    run = SimpleNamespace(json=False, quiet=True, say=print, print=print, warn=print)
    run.with_client = lambda body: codes.append(anyio.run(both, body))
    receive(run, world.inbox, once=True, keep_free="0")
    assert codes == [None if is_whole else "D6009"]


def test_exclude_also_holds_for_the_named_paths(tmp_path):
    with pytest.raises(CliError, match="leaves out all"):
        send(Invocation(quiet=True), BOB, [tmp_path / "a.log"], exclude=["*.log"])
    with pytest.raises(CliError, match="cannot exclude"):
        send(Invocation(quiet=True), BOB, [tmp_path / "a.log"], exclude=["../a"])
