"""The README is right. tests/packaging/test_installed_wheel.py runs its commands and programs from a wheel."""

import os
import re
import tempfile
from contextlib import chdir
from pathlib import Path

import anyio

from tests.calls.files.folders import written
from tests.docs.howto.fragments import run, running, until, with_clients
from tests.docs.readme_setup import README, commands_in

ROOT = Path(__file__).resolve().parents[2]


def test_the_first_commands_install_run_and_test() -> None:
    first_block = re.search(r"```\n(.*?)```", README, re.DOTALL)
    assert first_block is not None
    commands = [line.split("#")[0].split() for line in first_block[1].splitlines()]
    assert commands == [["pip", "install", "."], ["make", "run"], ["make", "test"]]
    targets = re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE)
    assert {"run", "test"} <= set(targets)


def test_its_commands_for_traces_are_those_of_the_howto() -> None:
    shown = [each for each in commands_in(README) if each.startswith("dep2p trace")]
    assert shown and all(command in (ROOT / "docs/howto/traces.md").read_text() for command in shown)


def test_each_page_waits_for_a_daemon_that_it_starts_in_the_background() -> None:
    text = README + "".join(page.read_text("utf-8") for page in ROOT.glob("docs/*/*.md"))
    next_commands = re.findall(r"dep2p .*daemon.* &\s+(.*)", text)
    assert next_commands
    assert [each for each in next_commands if "status --wait" not in each] == []


def test_its_links_lead_somewhere() -> None:
    for target in re.findall(r"\]\(([^)#]+)\)", README):
        assert (ROOT / target).exists(), target


@with_clients
async def test_a_folder_is_sent_and_its_batch_returns_the_results(ann, bob):
    printed, worker = [], await ann.peer_id()
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        written(Path("scans"), {"a.png": b"abc"})
        async with running("../../README", "receive_files", client=ann, anyio=anyio):
            await until(
                lambda: run("../../README", "send_file", client=bob, worker=worker, os=os, print=printed.append)
            )
    assert printed == [[3]]


@with_clients
async def test_a_value_is_set_and_followed(ann, bob):
    printed = []
    await run("../../README", "client.values", client=ann, print=printed.append)
    assert printed == [120]
