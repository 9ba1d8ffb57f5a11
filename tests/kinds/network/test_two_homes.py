"""Two people behind home routers, with a public member and without one."""

import os
import shlex
from pathlib import Path

import pytest

from bench.network.daemons import daemons_on, wait_for
from bench.network.internet import LISTEN, Internet
from bench.network.lab import Lab
from bench.network.translation import Kind
from tests.cli.real_daemons_setup import Person

pytestmark = [pytest.mark.real, pytest.mark.timeout(300)]


def use_each_feature(ann: Person, bob: Person) -> None:
    """Bob, who has just joined, reaches Ann in each way."""

    def at_bobs(line: str) -> str:
        return bob.run(*shlex.split(line.replace("ANN", ann.peer_id[-4:]))).stdout

    def is_ann_up() -> bool:
        members = bob.json("realm", "members")["members"]
        return any(each["peer"] == ann.peer_id and each["state"] == "up" for each in members)

    Path("video.mkv").write_bytes(os.urandom(100_000))
    wait_for("Ann at Bob's", is_ann_up)
    for line in ("reply greet --echo", "listen news", "listen orders", "subscribe chat", "stream receive ./inbox"):
        ann.background(*line.split())
    assert at_bobs("request ANN greet bob") == "bob\n"
    at_bobs("notify --all news 'lunch is ready'")
    at_bobs("publish chat 'hello everyone'")
    at_bobs("send ANN orders 7 --reliable")
    at_bobs("stream send ANN video.mkv")
    assert Path("inbox/video.mkv").read_bytes() == Path("video.mkv").read_bytes()


@pytest.mark.long
@pytest.mark.parametrize("kind", ["strict", "symmetric"])
def test_the_readme_s_two_people_sit_in_two_homes(
    lab: Lab, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: Kind
) -> None:
    """The public member comes in as docs/howto/behind-a-router.md says; Bob has Ann's invite alone."""
    monkeypatch.chdir(tmp_path)
    internet = Internet(lab, rtt_s=0.02)
    sites = [internet.site("public"), internet.site("ann", kind), internet.site("bob", kind)]
    with Person(tmp_path, "public") as public, Person(tmp_path, "ann") as ann, Person(tmp_path, "bob") as bob:
        for person, site in zip((public, ann, bob), sites, strict=True):
            person.machine, person.listen = site.host.command(), LISTEN["tcp"]
            person.start()

        ann.run("realm", "new", "team")
        public.run("realm", "join", data=ann.run("realm", "invite", "team").stdout)
        ann.run("peer", "connect", f"/ip4/{sites[0].address}/tcp/4001/p2p/{public.peer_id}")
        wait_for("Ann's relay", lambda: bool(ann.json("status")["network"]["relays"]))
        invited = ann.run("realm", "invite", "team")
        assert "in this network only" not in invited.stderr
        bob.run("realm", "join", data=invited.stdout)
        use_each_feature(ann, bob)
        named = ann.run("realm", "members", "--json").stdout
        assert f"/ip4/{sites[0].address}/tcp/4001" in named and "/ip4/127." not in named


def test_an_invite_from_a_home_without_a_public_member_says_that_nobody_outside_can_join(
    lab: Lab, tmp_path: Path
) -> None:
    outer = lab.switch("outer")
    router = lab.router("r1", "cone", outer, outside=["203.0.113.11/24"], inside=["192.168.1.1/24"])
    home = lab.host("ann", ["192.168.1.10/24"], router.inside, gateways=["192.168.1.1"])
    with daemons_on(tmp_path, home) as (ann,):
        ann.start()
        ann.wait_started()
        ann.run("realm", "new", "team")
        invited = ann.run("realm", "invite", "team")
        assert "192.168.1.10/tcp/4001  from the same network only" in invited.stderr
        assert "it works in this network only" in invited.stderr and "127.0.0.1" not in invited.stderr
