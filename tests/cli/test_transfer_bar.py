"""The bar of a file shows what the network has carried, also while nothing moves."""

from pathlib import Path
from types import SimpleNamespace

import pytest
import trio

from dep2p import FileTransfer, FolderTotals, StreamClosedError
from dep2p.cli.commands.stream.display import TransferBar
from dep2p.cli.framework import progress
from dep2p.cli.framework.command import Invocation
from tests.cli.render_setup import FakeTerminal

KIB, SIZE = 1_024, 4 << 20


def terminal_bar(monkeypatch):
    """Return a bar on a terminal in virtual time, and a function that gives its last line."""
    terminal = FakeTerminal()
    monkeypatch.setattr("sys.stderr", terminal)
    monkeypatch.setattr(progress, "time", SimpleNamespace(monotonic=trio.current_time))
    return TransferBar(Invocation()), lambda: terminal.getvalue().rpartition("\x1b[K")[2]


def report(done_bytes):
    return FileTransfer(Path("video.mkv"), "", SIZE, done_bytes, 0)


async def test_the_sender_shows_the_rate_of_the_network_and_its_outage(autojump_clock, monkeypatch):
    bar, line = terminal_bar(monkeypatch)

    async def transfer():
        bar.show(report(0))
        bar.began(0)
        bar.show(report(2 << 20))  # the daemon takes this much at once
        for second in range(1, 7):
            await trio.sleep(1)
            bar.moved((256 + 128 * second) * KIB)
        assert " 25%" in line() and "128.0 KiB/s  24s left" in line()
        await trio.sleep(7.5)
        assert line().endswith("waiting for 7s")
        bar.interrupted()
        await trio.sleep(1)
        assert line().endswith("reconnecting")
        bar.began(512 * KIB)
        await trio.sleep(1)
        assert "512.0 KiB of" in line() and "reconnecting" not in line()
        raise StreamClosedError("gone")

    with pytest.raises(StreamClosedError):
        await bar.during(transfer)
    assert line() == ""


async def test_the_rate_is_that_of_the_last_seconds(autojump_clock, monkeypatch):
    bar, line = terminal_bar(monkeypatch)
    bar.show(report(0))
    for second in range(1, 16):
        await trio.sleep(1)
        bar.show(report((2 << 20) + 16 * KIB * second))
    assert "16.0 KiB/s" in line()


async def test_a_folder_shows_its_files_and_a_rate_without_the_unchanged_ones(autojump_clock, monkeypatch):
    bar, line = terminal_bar(monkeypatch)
    for sent, unchanged in ((0, 0), (0, 2_048), (10, 2_048), (20, 2_048)):
        totals = FolderTotals(4_096, sent, unchanged, 0)
        bar.show(FileTransfer(Path("scans"), "", SIZE, (sent + unchanged) * KIB, unchanged * KIB, folder=totals))
        await trio.sleep(1)
    assert "2.0 MiB of 4.0 MiB, 2,068 of 4,096 files  10.0 KiB/s" in line()
