"""A copied data directory with real daemons: it is named, gets its own identity, and is forgotten when it is gone."""

import shutil
import signal
from contextlib import ExitStack

import pytest

from dep2p.base.text.member_names import NAME_LENGTH_MAX
from tests.cli.real_daemons_setup import Person, wait_for

pytestmark = [pytest.mark.real, pytest.mark.timeout(300)]


@pytest.mark.long
def test_a_clone_is_named_renewed_and_at_last_forgotten(cli, tmp_path_factory):
    def run(person, line, stdin=""):
        done = cli("--data-dir", str(person.directory), *line.split(), stdin=stdin.encode())
        print(f"$ {line}\n{done.out}{done.err}")
        return done

    def states():
        return {each["peer"]: each["state"] for each in run(hub, "realm members --json").json["members"]}

    with ExitStack() as stack:
        root = tmp_path_factory.mktemp("cl")
        hub, original, copy = (stack.enter_context(Person(root, name)) for name in ("hub", "one", "two"))
        run(hub, "realm new team --shared-secret")
        hub.start()
        run(original, "realm join -", run(hub, "realm invite --shared-secret").out)
        run(original, "id --new")
        shutil.copytree(original.directory, copy.directory, dirs_exist_ok=True)
        original.start()
        copy.start()
        for each in (hub, original, copy):
            wait_for("the warning", lambda each=each: "dep2p id --renew" in run(each, "check").out)

        copy.kill(signal.SIGTERM)
        renewed = run(copy, "id --renew --yes").out.strip()
        copy.start()
        wait_for("two members", lambda: list(states().values()) == ["up", "up"])
        assert "is up" in run(hub, f"realm forget {renewed}").err

        copy.kill(signal.SIGTERM)
        wait_for("the member's absence", lambda: states()[renewed] == "down")
        assert "last seen" in run(hub, "check").out
        end = renewed[-NAME_LENGTH_MAX - 1 :]  # a shorter end can have the form of a name, which matches no id
        assert run(hub, f"realm forget {end}").out == f"forgot {renewed}\n"
        assert renewed not in states()
        assert "unknown member" in run(hub, f"realm forget {renewed}").err
