"""The pytest plugin, in the test run of an application."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.real
HOW_TO = Path(__file__).parents[2] / "docs/howto/testing-an-app.md"
TESTS = """
import queue, sys, threading
import pytest

def test_the_plugin_loads_no_node_and_no_client():
    assert not {"trio", "anyio", "dep2p.node", "dep2p.client"} & set(sys.modules)

@pytest.mark.parametrize("again", range(2))
def test_blocking_members_share_topics_and_queues_and_tests_do_not(again, dep2p_realm, dep2p_sync_client):
    other, done = dep2p_realm.sync_client(), queue.SimpleQueue()
    for topic in ("news", "weather", "alerts"):
        with other.subscribe(topic) as news:
            dep2p_sync_client.publish(topic, b"rain")
            assert next(news).body == b"rain"
    dep2p_sync_client.queues.of().create("jobs").publish_many([b"%d" % again])
    with other.queues.find("jobs").consumer("jobs", "workers", lambda job: done.put(job.body)):
        assert int(done.get(timeout=60)) == again
    dep2p_sync_client.queues.of().publish("jobs", b"left behind")
    dep2p_sync_client.close()
    assert other.peer_id() in {each.peer for each in dep2p_realm.sync_client().members()}

@pytest.mark.asyncio
async def test_a_member_may_join_after_another_was_killed(dep2p_realm, dep2p_client):
    async with dep2p_realm.client() as victim:
        dep2p_realm.network.find(await victim.peer_id()).kill()
        async with dep2p_realm.client() as late:
            assert await dep2p_client.peer_id() in {each.peer for each in await late.members()}

@pytest.mark.asyncio
async def test_the_two_kinds_do_not_mix(dep2p_realm, dep2p_client):
    with pytest.raises(RuntimeError, match="share one thread"):
        dep2p_realm.sync_client()

@pytest.mark.asyncio
@pytest.mark.parametrize(("topic", "group"), [("news.rain", None), ("news.>", None), ("news.rain", "readers")])
async def test_a_new_member_knows_the_subscriptions(topic, group, dep2p_realm, dep2p_client):
    async with dep2p_client.subscribe(topic, group=group) as news, dep2p_realm.client() as late:
        await late.publish("news.rain", b"heavy")
        assert (await anext(news)).body == b"heavy"

def test_no_thread_is_left():
    for each in threading.enumerate():
        if each.name.startswith("dep2p"):
            each.join(30)
            assert not each.is_alive()
"""
UNFINISHED = """
import asyncio

async def test_work_may_be_left_unfinished(dep2p_client):
    began, me = asyncio.Event(), await dep2p_client.peer_id()

    @dep2p_client.on_notify("slow")
    async def slow(_message):
        began.set()
        await asyncio.Event().wait()

    await dep2p_client.handlers_ready()
    await dep2p_client.send(me, "slow", b"", reliable=True)
    await dep2p_client.send(me, "unread", b"", reliable=True)
    await began.wait()
"""


def test_the_fixtures_serve_asyncio_and_blocking_tests(tmp_path):
    conftest, example = re.search(
        r"`(pytest_plugins.*?)`.*?```python\n(.*?)```", HOW_TO.read_text(), re.DOTALL
    ).groups()
    (tmp_path / "conftest.py").write_text(conftest)
    (tmp_path / "test_app.py").write_text(f"{TESTS}@pytest.mark.asyncio\n{example}")
    check_passes(tmp_path, 11)


def test_the_page_tests_unchanged_applications_that_may_leave_work_unfinished(tmp_path):
    section = HOW_TO.read_text().partition("\n## An unchanged application")[2].partition("\n## ")[0]
    example = "".join(re.findall(r"```python\n(.*?)```", section, re.DOTALL))
    (tmp_path / "conftest.py").write_text('pytest_plugins = ["dep2p.testing.fixtures"]')
    (tmp_path / "pytest.ini").write_text("[pytest]\nasyncio_mode = auto\n")
    (tmp_path / "test_app.py").write_text(example + UNFINISHED)
    check_passes(tmp_path, 3)


def test_the_pages_tests_in_virtual_time_and_with_a_daemon_pass_in_its_asyncio_mode(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    sections = HOW_TO.read_text().partition("\n## Faults and virtual time")[2]
    (tmp_path / "conftest.py").write_text('pytest_plugins = ["dep2p.testing.fixtures"]')
    (tmp_path / "pytest.ini").write_text("[pytest]\nasyncio_mode = auto\n")
    (tmp_path / "test_app.py").write_text("".join(re.findall(r"```python\n(.*?)```", sections, re.DOTALL)))
    check_passes(tmp_path, 2)


def check_passes(tmp_path, count):
    options = ["-q", "--disable-plugin-autoload", "-p", "asyncio", "-W", "error", "-W", "ignore::DeprecationWarning"]
    ran = subprocess.run(
        [sys.executable, "-m", "pytest", *options], cwd=tmp_path, capture_output=True, text=True, timeout=100
    )
    assert ran.returncode == 0 and f"{count} passed" in ran.stdout, ran.stdout + ran.stderr
