"""`top`, `check`, `dashboard` and the rates of `status`, on a real daemon."""

import asyncio
import os
import pty
import subprocess
import sys
import tempfile
import webbrowser
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from dep2p.calls.credentials import Realm
from dep2p.cli.commands.dashboard.command import open_in_browser
from dep2p.cli.commands.top.screen import ConfirmScreen, TopApp
from dep2p.client import Client, MonitorQuery
from tests.cli.conftest import Outcome
from tests.daemon.dashboard.scene import WAIT_S, reject_some
from tests.daemon.processes import DaemonProcess

pytestmark = [pytest.mark.real, pytest.mark.timeout(400)]
Cli = Callable[..., Outcome]
OF_THE_MACHINE = ("--ignore", "disk", "--ignore", "loop_blocked", "--timeout", "60")


@pytest.fixture(scope="module")
def daemon() -> Iterator[DaemonProcess]:
    async def fill() -> None:
        async with Client.open(started.socket) as client:
            await client.join_realm(Realm.generate("team"))
            await reject_some(client, "mail", ["one", "two"])
            await (await client.queues.create("invoices")).publish_many([b"x"] * 1_200)

    with tempfile.TemporaryDirectory(prefix="dep2p-") as folder, closing(DaemonProcess(Path(folder))) as started:
        started.wait_ready(WAIT_S)
        asyncio.run(fill())
        yield started


def test_top_without_a_terminal_prints_one_view(cli: Cli, daemon: DaemonProcess) -> None:
    at = ("--socket", str(daemon.socket))
    lines = cli(*at, "top", "queues", "--limit", "1").out.splitlines()
    assert lines[-2].split()[:5] == ["invoices", "-", "no", "consumer", "1,200"] and lines[-1] == "and 1 more"
    assert "waiting" in cli(*at, "top", "queues", "--sort", "wating").err
    assert cli(*at, "top", "quues").code == 2
    assert "Rates     in " in cli(*at, "status", "--watch", "--count", "1").out


def test_check_has_the_exit_codes_and_the_output_of_a_plugin(cli: Cli, daemon: DaemonProcess) -> None:
    check = ("--socket", str(daemon.socket), "check", *OF_THE_MACHINE)
    done = cli(*check)
    assert done.code == 1 and done.out.startswith("DEP2P WARNING - ") and " queues=2 " in done.out.split("|")[1]
    done = cli(*check, "--ignore", "dead_letters", "--ignore", "no_consumer", "--prometheus")
    assert done.code == 0 and next(iter(text_string_to_metric_families(done.out))).samples[0].value == 0
    assert cli(*check, "--ignore", "dead_leters").code == 3
    done = cli("check")
    assert done.code == 2 and done.out.startswith("DEP2P CRITICAL - ")


def test_the_link_is_printed_and_never_an_argument_of_the_browser(
    cli: Cli, daemon: DaemonProcess, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    url = cli("--socket", str(daemon.socket), "dashboard").out.strip()
    opened: list[str] = []
    monkeypatch.setattr(webbrowser, "open", opened.append)
    open_in_browser(url, tmp_path)
    page = tmp_path / "dashboard.html"
    assert "token=" in url and opened == [page.as_uri()] and url in page.read_text() and not page.stat().st_mode & 0o077
    assert cli("--socket", str(daemon.socket), "dashboard", "--logout", "--json").lines == [{"logins": 0}]


def test_top_in_a_terminal_draws_and_gives_the_screen_back(daemon: DaemonProcess) -> None:
    ours, theirs = pty.openpty()
    command = [sys.executable, "-m", "dep2p", "--socket", str(daemon.socket), "top", "queues"]
    with subprocess.Popen(
        command, stdin=theirs, stdout=theirs, stderr=theirs, env={**os.environ, "TERM": "xterm"}
    ) as run:
        os.close(theirs)
        try:
            drawn = b""
            while b"invoices" not in drawn:
                drawn += os.read(ours, 65_536)
            os.write(ours, b"q")
            with suppress(OSError):  # the terminal's end
                while piece := os.read(ours, 65_536):
                    drawn += piece
            assert run.wait() == 0 and b"\x1b[?1049l" in drawn
        finally:
            run.kill()
            os.close(ours)


@pytest.mark.long
def test_top_sorts_filters_asks_before_it_acts_and_outlives_its_daemon(daemon: DaemonProcess) -> None:
    async def walk() -> None:
        async with Client.open(daemon.socket) as client:
            app = TopApp(client, MonitorQuery(table="topics"), interval_s=0.5, read_only=False)

            def screen() -> str:
                return app.export_screenshot().replace("&#160;", " ")

            def keys() -> list[str]:
                return [row.key for row in app.shown.table.rows] if app.shown and app.shown.table else []

            async def press(pressed: str, then: Callable[[], bool]) -> None:
                await pilot.press(*pressed.split())
                async with asyncio.timeout(WAIT_S):
                    while not then():
                        await pilot.pause(0.1)

            async with app.run_test(size=(100, 24)) as pilot:
                async with client.subscribe("[/b][red]\x1b[2J"):
                    await press("", lambda: r"[/b][red]\x1b[2J" in screen())
                await press("4", lambda: keys() == ["/invoices", "/mail"])
                await press("S", lambda: keys() == ["/mail", "/invoices"])
                assert app.selected and app.selected.key == "/invoices"
                await press("slash m a enter", lambda: keys() == ["/mail"])
                await press("enter", lambda: keys() == ["/mail/workers"])
                await press("p", lambda: isinstance(app.screen, ConfirmScreen))
                await press("enter", lambda: not isinstance(app.screen, ConfirmScreen))
                await press("r", lambda: "Replay all 2 dead letters of mail/workers?" in screen())
                await press("y", lambda: "done: Replay" in screen())
                (channel,) = (await client.queues.info("mail")).channels
                assert (channel.dead, channel.ready, channel.is_paused) == (0, 2, False)
                daemon.end(timeout_s=WAIT_S)
                await press("", lambda: "data from" in screen())
                with closing(DaemonProcess(daemon.data_dir)):
                    await press("escape", lambda: keys() == ["/invoices", "/mail"])

    asyncio.run(walk())
