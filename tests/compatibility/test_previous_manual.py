"""The programs and commands of the previous release's manual and examples run on this tree.

That release's own tests run them, from a folder that has none of its source.
"""

import re
import shutil
import subprocess
import sys

import pytest

from bench.upgrade.releases import THIS_TREE, plain_environment
from tests.compatibility.conftest import COMMITS

PARTS = {
    "reference": ["tests/docs/test_python_examples.py", "-k", "runs_as_written"],
    "guides": ["tests/docs/test_guides.py", "tests/docs/test_readme.py", "-k", "_runs or run_as_written"],
    "howtos": ["tests/docs/howto", "--ignore=tests/docs/howto/test_commands_exist.py"],
    "examples": ["tests/examples"],
}
BROKEN: dict[str, str] = {
    **dict.fromkeys(
        (
            "tests/docs/howto/test_fragments.py::test_a_durable_subscriber_reads_a_captured_topic",
            "tests/docs/howto/test_fragments.py::test_messages_are_delivered_reliably",
            "tests/docs/howto/test_fragments.py::test_a_web_application_ends_with_its_subscriber",
            "tests/docs/howto/test_fragments.py::test_the_way_that_loses_nothing",
            "tests/docs/howto/test_fragments.py::test_several_messages_are_handled_at_once",
            "tests/docs/howto/test_fragments.py::test_equal_peers_each_read_everything",
            "tests/examples/test_shop.py::test_every_order_is_billed",
            "tests/examples/test_real_desktop.py::test_a_user_joins_leaves_is_removed_and_starts_anew",
        ),
        "Open a node that sends reliably with a `data_dir`",
    ),
    "tests/docs/test_python_examples.py::test_a_program_of_nodes_runs_as_written[node_realms.py]": "shared_secret=True",
    "tests/docs/test_python_examples.py::test_a_program_of_a_client_runs_as_written[client_members.py]": (
        "shared_secret=True"
    ),
    **dict.fromkeys(
        (
            "tests/docs/test_python_examples.py::test_a_program_of_nodes_runs_as_written[node_queue_replay.py]",
            "tests/docs/test_python_examples.py::test_a_program_of_a_client_runs_as_written[client_queue_replay.py]",
        ),
        "give `import_messages` `finished=True`",
    ),
    "tests/docs/howto/test_walks.py::test_a_friend_and_a_relay_join": "Give `--role admin` to a member",
    "tests/docs/howto/test_walks.py::test_commands_that_find_the_service_do_not_take_the_users_files_for_its": (
        "`--authority-key`"
    ),
}
"""The tests whose programs need an upgrade step, each with words of that step in the changelog."""
MOVED = {
    "api.control": "control",
    "api.sql": "calls.app_outbox",
    "api": "calls",
    "gossipsub.topic_types": "topic_types",
    "queues.api": "node.queues.public",
    "realm.credentials": "calls.credentials",
    **{
        part: f"node.{part}"
        for part in ("delivery", "history", "messaging", "pubsub", "queues", "realm", "sessions", "tracing")
    },
}
"""Where that release's internal packages are in this tree."""


@pytest.fixture(scope="module")
def old_manual(tree_of, tmp_path_factory):
    folder, tree = tmp_path_factory.mktemp("manual"), tree_of(list(COMMITS)[-1])
    for name in ("tests", "bench", "docs", "examples", "packaging"):
        shutil.copytree(tree / name, folder / name)
    for name in ("pyproject.toml", "README.md", "Makefile"):
        shutil.copy(tree / name, folder)
    # The generator of the reference reads internals, so it must match the source that runs.
    shutil.copytree(THIS_TREE / "packaging/generators", folder / "packaging/generators", dirs_exist_ok=True)
    # These two list a method that only the inside of `Node.subscribe` called. Their code and output stay as they are.
    for name in ("node_gather.py", "node_publish_reliably.py"):
        example = folder / "docs/reference/python/examples" / name
        example.write_text(example.read_text().replace("Topic.subscribe, ", "", 1))
    # Its tests read internals too. The manual and the examples keep their imports.
    shutil.copy(THIS_TREE / "tests/forks/server.py", folder / "tests/forks")
    for file in (*folder.glob("tests/**/*.py"), *folder.glob("bench/**/*.py")):
        file.write_text(re.sub(rf"(?<=from dep2p\.)({'|'.join(MOVED)})\b", lambda old: MOVED[old[0]], file.read_text()))
    return folder


@pytest.mark.long_except("reference", "guides")
@pytest.mark.real
@pytest.mark.timeout(900)
@pytest.mark.parametrize("part", PARTS)
def test_the_manual_of_the_previous_release_still_works(old_manual, part):
    options = ["-q", "--tb=short", "-p", "no:cacheprovider", "-m", "not long and not spark"]
    command = [sys.executable, "-m", "pytest", *options, *PARTS[part], *(f"--deselect={each}" for each in BROKEN)]
    environment = {name: value for name, value in plain_environment().items() if not name.startswith("PYTEST_")}
    done = subprocess.run(command, cwd=old_manual, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout[-20_000:] + done.stderr[-2_000:]


def test_each_broken_program_has_its_upgrade_step():
    steps = (THIS_TREE / "CHANGELOG.md").read_text().partition("### Upgrade steps")[2].partition("\n#")[0]
    assert steps and [test for test, words in BROKEN.items() if words not in steps] == []
