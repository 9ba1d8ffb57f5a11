"""A chain of shops on five real daemons, two of them behind routers, by the commands alone."""

import os
import shutil
import signal
import subprocess
import threading
from contextlib import ExitStack

import pytest

from bench.network.internet import LISTEN, Internet
from tests.calls.state.folders_setup import contents, tag_in
from tests.cli.real_daemons_setup import Person, wait_for
from tests.forks.popen import ForkedPopen

pytestmark = [pytest.mark.real, pytest.mark.long, pytest.mark.timeout(400)]
PRICES, FILES = 5_000, 3_000


def started(person, *words):
    with (person.directory / "commands.log").open("ab") as log:
        person.children.append(ForkedPopen([*person.program, *words], env=person.environment, stdout=log, stderr=log))
    return person.children[-1]


def write_release(root, tag):
    for number in range(FILES):
        (path := root / f"dist/{number // 100}/{number}").parent.mkdir(parents=True, exist_ok=True)
        if number % 100 == 0 or not path.exists():
            path.write_bytes(tag.encode() + os.urandom(1_000))
    (root / "dist/tag").write_text(tag)
    rows = (f"sku{number};{number + (tag == 'two' and number % 100 == 0)}" for number in range(tag == "two", PRICES))
    (root / "list.csv").write_text("\n".join(["sku;price", *rows]))


def watch_for_halves(directories, halves, ended):
    while not ended.wait(0.05):
        for version in (each.resolve() for each in directories if each.is_symlink()):
            tag = (version / "tag").read_bytes()
            halves += [version for at in (0, 29) if not (version / f"{at}/{at * 100}").read_bytes().startswith(tag)]


def test_prices_and_a_release_reach_members_that_were_off_new_and_replaced(lab, tmp_path):
    internet, halves, ended = Internet(lab), [], threading.Event()
    kinds = {"office": "none", "depot": "none", "off": "cone", "new": "symmetric", "replaced": "none"}
    with ExitStack() as stack:
        office, depot, off, new, old = people = [stack.enter_context(Person(tmp_path, name)) for name in kinds]
        for person, (name, kind) in zip(people, kinds.items(), strict=True):
            person.machine, person.listen = internet.site(name, kind).host.command(), LISTEN["tcp"]
        places = {person: tmp_path / f"in-{person.directory.name}" for person in people[1:]}
        places[off].mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64m", "tmpfs", places[off]], check=True)
        stack.callback(subprocess.run, ["umount", "--lazy", places[off]], check=True)
        watching = threading.Thread(
            target=watch_for_halves, args=([p / "current" for p in places.values()], halves, ended)
        )
        watching.start()
        stack.callback(watching.join)
        stack.callback(ended.set)

        def follow(person):
            return started(
                person, "folder", "follow", "app", str(places[person]), "--from", office.peer_id, "--keep-free", "0"
            )

        def join(person, *options):
            person.start()
            invite = office.run("realm", "invite", "--name", person.directory.name, *options).stdout
            person.run("realm", "join", "-", data=invite)
            return follow(person)

        def load():
            return office.json("value", "load", "prices", str(tmp_path / "list.csv"), "--replace")

        office.start()
        office.run("realm", "new", "chain")
        followers = {person: join(person) for person in (depot, off, old)}
        write_release(tmp_path, "one")
        assert len(load()["added"]) == PRICES
        office.run("folder", "share", "app", str(tmp_path / "dist"))
        wait_for("the first version", lambda: office.run("folder", "status", "app", expect=None).returncode == 0)

        for person in (off, old):
            followers[person].kill()
            person.kill(signal.SIGKILL)
        write_release(tmp_path, "two")
        assert [len(each) for each in map(load().get, ("added", "changed", "deleted"))] == [0, PRICES // 100 - 1, 1]
        sharing = started(office, "folder", "share", "app", str(tmp_path / "dist"))
        wait_for("a stage", lambda: len(list(places[depot].glob(".dep2p-folder/*.manifest"))) == 2)
        for process in (followers[depot], sharing):
            process.kill()
        for person in (office, depot):
            person.kill(signal.SIGKILL)
            person.start()
        follow(depot)
        office.run("folder", "share", "app", str(tmp_path / "dist"))

        (filler := places[off] / "filler").write_bytes(bytes(shutil.disk_usage(places[off]).free - 100_000))
        off.start()
        follow(off)
        join(new)
        successor = stack.enter_context(Person(tmp_path, "successor"))
        successor.machine, successor.listen, places[successor] = old.machine, old.listen, tmp_path / "in-successor"
        successor.start()
        successor.run("realm", "join", "-", data=office.run("realm", "invite", "--replace", "replaced").stdout)
        follow(successor)
        wait_for("the full disk", lambda: "more are needed" in office.run("folder", "status", "app", expect=1).stdout)
        assert tag_in(places[off]) == "one"
        filler.unlink()
        wait_for("all followers", lambda: office.run("folder", "status", "app", expect=None).returncode == 0)
        rows = office.json("folder", "status", "app")["followers"]
        assert [each["member"] for each in rows] == ["depot", "new", "off", "replaced"]
        for person in (off, new, successor):
            assert contents(places[person] / "current") == contents(tmp_path / "dist")
            listed = person.json("value", "ls", "prices")
            prices = {each["key"]: each["text"] for each in listed["values"]}
            assert (len(prices), prices["sku100"], listed["is_current"]) == (PRICES - 1, "101", True)
        assert watching.is_alive() and not halves
