"""Daemons of an earlier release and of this tree work in one realm, driven by each earlier release's client."""

import json
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

import anyio
import pytest

from bench.upgrade.releases import THIS_TREE, daemon_command, plain_environment, python_of
from dep2p import Realm
from dep2p.client import Client
from dep2p.protocols.realm.handshake import OLDEST_RELEASE, too_old_text
from tests.compatibility.conftest import COMMITS
from tests.compatibility.mixed_realm_program import until
from tests.forks.popen import ForkedPopen

PROGRAM = Path(__file__).with_name("mixed_realm_program.py")


@pytest.mark.real
@pytest.mark.timeout(400)
def test_every_pattern_removal_and_rotation_work_between_two_releases(previous_release: Path, tree_of) -> None:
    latest = tree_of(list(COMMITS)[-1])
    old = latest if previous_release == latest else tree_of(OLDEST_RELEASE)
    with tempfile.TemporaryDirectory(prefix="dep2p-") as root, ExitStack() as stack:
        folders = [Path(root, name) for name in ("old", "new", "old-guest", "new-guest", "leaf")]
        for tree, folder in zip([old, THIS_TREE] * 2 + [THIS_TREE], folders, strict=True):
            env = plain_environment() | ({"DEP2P_LEAF": "true"} if folder.name == "leaf" else {})
            command = daemon_command(tree, folder)
            if tree == THIS_TREE:  # without a PYTHONPATH, it can be a fork
                command = [sys.executable, *command[len(python_of(tree)) :]]
            daemon = stack.enter_context(ForkedPopen(command, env=env, cwd=tree))
            stack.callback(daemon.kill)
        command = [*python_of(previous_release), PROGRAM, *folders]
        done = subprocess.run(command, env=plain_environment(), capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.splitlines()[-1] == f"client {previous_release}/dep2p/__init__.py"


ADMIN_FIELDS = """
import json, msgspec
from dep2p.protocols.queues.operations import catalog
print(json.dumps({
    each.__struct_config__.tag: {field.encode_name: field.required for field in msgspec.structs.fields(each)}
    for each in getattr(catalog, "OPERATIONS", None) or catalog.ALL_REQUESTS
}))
"""


@pytest.mark.real
def test_each_queue_operation_of_the_previous_release_keeps_its_fields_and_requires_no_more(tree_of) -> None:
    previous_release = tree_of(list(COMMITS)[-1])
    before, now = (
        json.loads(subprocess.check_output([*python_of(tree), "-c", ADMIN_FIELDS], env=plain_environment()))
        for tree in (previous_release, THIS_TREE)
    )
    assert "create" in before
    for operation, fields in before.items():
        assert fields.items() <= now[operation].items(), operation
        assert not any(now[operation][name] for name in now[operation].keys() - fields.keys()), operation


@pytest.mark.long
@pytest.mark.real
@pytest.mark.timeout(400)
async def test_a_daemon_of_0_5_0_is_refused_until_it_is_upgraded_and_then_gets_what_has_waited(tree_of) -> None:
    with tempfile.TemporaryDirectory(prefix="dep2p-") as root, ExitStack() as stack:
        old_folder, new_folder = Path(root, "old"), Path(root, "new")

        def start(tree, folder):
            daemon = stack.enter_context(subprocess.Popen(daemon_command(tree, folder), env=plain_environment()))
            stack.callback(daemon.kill)
            return daemon

        async def check(tree, folder):
            command = [*python_of(tree), "-m", "dep2p", "--data-dir", folder, "check"]
            done = await anyio.run_process(command, env=plain_environment(), check=False)
            return " ".join(done.stdout.decode().split())

        async def problems(client):
            return (await client.realms())[0].problems

        old_daemon = start(tree_of("0.5.0"), old_folder)
        start(THIS_TREE, new_folder)
        async with Client.open(data_dir=new_folder) as new:
            async with Client.open(data_dir=old_folder) as old:
                await until(new.healthy)
                await until(old.healthy)
                realm, peer = Realm.generate("team"), await old.peer_id()
                await new.join_realm(realm)
                await old.join_realm(realm.with_bootstrap(await new.listen_addrs()))
                await until(lambda: problems(new))
                await until(lambda: problems(old))
            assert too_old_text(peer) in await check(THIS_TREE, new_folder)
            assert too_old_text(peer) in await check(tree_of("0.5.0"), old_folder)
            await new.send(peer, "note", b"waited", reliable=True)

            old_daemon.terminate()
            old_daemon.wait()
            start(THIS_TREE, old_folder)
            async with Client.open(data_dir=old_folder) as upgraded:
                await until(upgraded.healthy)
                bodies, has_come = [], anyio.Event()

                @upgraded.on_notify("note")
                async def take(note):
                    bodies.append(note.body)
                    has_come.set()

                await has_come.wait()
            assert bodies == [b"waited"] and not await problems(new)
