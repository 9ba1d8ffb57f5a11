"""The steps of docs/howto/realms.md with real daemons; the commands run in this process."""

import signal
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import pytest
import trio

from dep2p import NoHandlerError, PeerNotFoundError
from dep2p.client import Client
from tests.cli.conftest import Outcome
from tests.cli.real_daemons_setup import Person, wait_for
from tests.cli.real_queues_setup import completed

pytestmark = [pytest.mark.real, pytest.mark.timeout(300)]


async def call_by_name(person: Person) -> None:
    async with Client.open(data_dir=person.directory) as client:
        laptop = (await client.connect("laptop")).peer
        await client.queues.at("laptop").create("jobs")
        assert (await client.send("laptop", "x", b"", reliable=True)).peer == laptop
        assert await client.outbox.drop(peer="laptop") == 1
        with pytest.raises(NoHandlerError):
            await client.request("laptop", "x", b"")
        with pytest.raises(PeerNotFoundError, match="no member has the name"):
            await client.request("lapto", "x", b"")


def test_a_realm_is_founded_gains_a_laptop_loses_it_and_changes_its_authority(
    cli: Callable[..., Outcome], tmp_path_factory: pytest.TempPathFactory, tmp_path: Path
) -> None:
    def run(person: Person, line: str, stdin: str = "", *, fails: str = "") -> Outcome:
        done = cli("--data-dir", str(person.directory), *line.split(), stdin=stdin.encode())
        print(f"$ {line}\n{done.out}{done.err}")
        assert bool(done.code) == bool(fails) and fails in done.err
        return done

    with ExitStack() as stack:
        root = tmp_path_factory.mktemp("gov")
        desk, laptop = (stack.enter_context(Person(root, name)) for name in ("desk", "laptop"))
        first, second = tmp_path / "first.authority", tmp_path / "second.authority"
        run(desk, f"realm new team --governed --authority-key {first}")
        desk.start()
        laptop.start()
        run(desk, "realm admit self --name desk", fails="--authority-key")
        run(desk, f"realm admit self --name desk --authority-key {first}")
        run(desk, "realm invite --name Laptop", fails="not a valid member name")
        ended = run(desk, "realm invite").out
        run(desk, f"realm withdraw {run(desk, 'realm invites --json').json['invites'][0]['id']}")
        run(laptop, "realm join -", ended, fails="invite is withdrawn")
        invite = run(desk, "realm invite --expires 1h --uses 1 --role member --name laptop --qr")
        assert len(invite.out.splitlines()) == 1 and "█ ▄▄▄▄▄ █" in invite.err
        assert "gets the role member" in invite.err
        run(laptop, "realm join -", invite.out)
        wait_for("the admission", lambda: "(laptop)" in run(desk, "realm members").out)
        run(laptop, "peer ping desk --count 1")
        assert completed(desk, "dep2p realm remove lap") == ["laptop"]
        trio.run(call_by_name, desk)
        run(desk, "token create app --rights observe --member laptop")
        assert "with laptop" in run(desk, "token ls").out
        assert "used" in run(laptop, "realm invites").out
        run(laptop, "realm rotate", fails="not an admin")
        run(desk, "realm rotate")

        key = run(desk, f"realm authority new-key {second}").out.strip()
        proposal = run(desk, f"realm authority propose {key} --certificate-life 2d").out
        run(desk, "realm authority apply", proposal, fails="1 must")
        run(desk, "realm authority apply", run(desk, f"realm authority sign {first}", proposal).out)
        wait_for("the new authority", lambda: key in run(laptop, "realm ledger").out)

        run(desk, "realm remove lapto", fails="D4001")
        run(desk, "queue create orders --realm team --node laptop")
        put = "queue put orders --realm team --lines --outbox"
        run(desk, put, "one\ntwo\n" + "x" * 2_000_000, fails="2 messages before it were published")
        run(desk, "publish news --lines --retain", "one\n" + "x" * 2_000_000, fails="1 messages before it were")
        run(desk, "realm remove laptop", fails="dep2p queue move orders 1 MEMBER --realm team")
        run(desk, "realm rotate --without laptop", fails="nobody was removed")
        assert "partition 1 of the queue 'orders'" in run(desk, "realm remove laptop --reason stolen --force").err
        desk.kill(signal.SIGKILL)
        desk.start()
        assert "stolen" in run(desk, "realm ledger").out
        assert "expired" in run(desk, "token ls").out
        assert run(laptop, f"peer connect {run(desk, 'id').out.split()[1]} --json").json["realms"] == []
        assert "stolen" in run(laptop, "status").out
        for person in (desk, laptop):
            assert "Traceback" not in (person.directory / "daemon.log").read_text()


@pytest.mark.long
def test_a_device_is_named_and_replaced_and_the_last_admin_stays(cli, tmp_path_factory):
    def run(person, line, stdin="", *, fails=""):
        done = cli("--data-dir", str(person.directory), *line.split(), stdin=stdin.encode())
        print(f"$ {line}\n{done.out}{done.err}")
        assert bool(done.code) == bool(fails) and fails in done.err
        return done

    with ExitStack() as stack:
        root = tmp_path_factory.mktemp("fleet")
        desk, old, new = (stack.enter_context(Person(root, name)) for name in ("desk", "old", "new"))
        run(desk, "realm new team")
        for person in (desk, old, new):
            person.start()
        run(old, "realm join - --name pi", run(desk, "realm invite --uses 9 --role reader").out)
        wait_for("the admission", lambda: "(pi)" in run(desk, "realm members").out)
        replacement = run(desk, "realm invite --replace pi")
        assert "is now withdrawn" in replacement.err and "gets the role reader" in replacement.err
        assert "--consume" in replacement.err and len(replacement.out.splitlines()) == 1
        run(new, "realm join -", replacement.out)
        run(desk, "realm set name=Reception")
        wait_for("the chosen name", lambda: "Reception" in run(new, "realm members").out)
        run(new, "peer ping Reception --count 1")
        run(new, "realm remove Reception", fails="not an admin")
        assert run(desk, "peer connect pi --json").json["peer"] == run(new, "id --json").json["peer_id"]
        run(desk, "realm leave team", fails="last admin")
        desk.kill(signal.SIGKILL)
        run(desk, "realm leave team", fails="last admin")
        run(desk, "realm leave team --force")
        run(new, "realm leave team")
