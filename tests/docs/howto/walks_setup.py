"""What `test_walks.py` shares with other tests."""

import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.cli.conftest import Outcome
from tests.cli.real_daemons_setup import WAIT_S, Person, wait_for
from tests.daemon.processes import DaemonProcess
from tests.docs.howto.pages import Cli


def at(person: Person) -> tuple[str, str]:
    return "--data-dir", str(person.directory)


@dataclass
class Office:
    """Three daemons in no realm. The reader sits at ann's."""

    cli: Cli
    ann: Person
    bob: Person
    carol: Person

    def do(self, line: str, person: Person | None = None, stdin: str = "") -> Outcome:
        done = self.cli(*line.split(), *at(person or self.ann), stdin=stdin.encode())
        assert done.code == 0, done.err
        return done

    def found(self, **members: Person) -> None:
        self.do("realm new team --governed --authority-key team.authority")
        self.invite(**members)

    def invite(self, **members: Person) -> None:
        for name, person in members.items():
            self.do("realm join -", person, self.do(f"realm invite team --name {name}").out)
            self.meet(person)

    def meet(self, person: Person, realm: str = "team") -> None:
        def sees(one: Person, other: Person) -> bool:
            members = self.do(f"realm members {realm} --json", one).json["members"]
            return any(each["peer"] == other.peer_id and each["state"] == "up" for each in members)

        wait_for("the admission", lambda: sees(self.ann, person) and sees(person, self.ann))


@pytest.fixture(scope="module")
def people() -> Iterator[list[Person]]:
    with tempfile.TemporaryDirectory(prefix="dep2p-") as root, ExitStack() as stack:
        people = [stack.enter_context(Person(Path(root), name)) for name in ("ann", "bob", "carol")]
        daemons = [
            stack.enter_context(closing(DaemonProcess(each.directory, f"--set=log.file={each.directory}.log")))
            for each in people
        ]
        for person, daemon in zip(people, daemons, strict=True):
            person.peer_id = daemon.wait_ready(3 * WAIT_S).get("/v1/status")["peer_id"]
        yield people


@pytest.fixture(autouse=True)
def empty_folder(home: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    for name in ("DISPLAY", "WAYLAND_DISPLAY"):  # or `dep2p dashboard` opens a browser
        monkeypatch.delenv(name, raising=False)


@pytest.fixture
def office(people: list[Person], cli: Cli, empty_folder: None, monkeypatch: pytest.MonkeyPatch) -> Iterator[Office]:
    office = Office(cli, *people)
    monkeypatch.setenv("DEP2P_DATA_DIR", str(office.ann.directory))
    yield office
    for person in people:
        for child in person.children:
            child.kill()
        for realm in office.do("status --json", person).json["realms"]:
            office.do(f"realm leave {realm['name']} --force", person)
    cli("queue", "delete", "jobs", "--yes")
    cli("token", "revoke", "prometheus")
