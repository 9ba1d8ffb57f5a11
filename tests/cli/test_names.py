"""Commands show a member by its name, and a name that anyone can choose never stands alone."""

from types import SimpleNamespace

from dep2p.cli.framework import names
from dep2p.client.link.blocking_shell import run_blocking
from dep2p.errors import AccessDeniedError
from tests.cli.conftest import ANN, BOB, OWN


def test_only_a_certified_name_of_one_member_stands_alone(monkeypatch):
    async def certified(_client):
        return [("desk", OWN), ("desk", OWN), ("twin", ANN), ("twin", "other")]

    async def chosen(_client):
        return [("ignored", OWN), ("desk", BOB)]

    monkeypatch.setattr(names, "member_names", certified)
    monkeypatch.setattr(names, "chosen_names", chosen)
    labels = run_blocking(names.member_labels(None))
    assert [labels[each] for each in (OWN, ANN, BOB)] == ["desk", "twin (12D3KooW…RMuD)", "desk (12D3KooW…NaM8)"]


def test_the_daemon_is_asked_again_for_a_newcomer_but_not_for_each_message(monkeypatch):
    clock, known, asked = SimpleNamespace(now_s=0.0), {ANN: "ann"}, []
    monkeypatch.setattr(names, "time", SimpleNamespace(monotonic=lambda: clock.now_s))
    labels = names.MemberLabels(lambda: asked.append(clock.now_s) or dict(known))
    for clock.now_s in (0.0, 2.0, 4.0, 6.0):
        assert (labels.of(ANN), labels.of(OWN)) == ("ann", None)
    known[BOB] = "bob"
    assert labels.of(BOB) == "bob" and asked == [0.0, 2.0, 6.0]


def test_a_stream_of_new_authors_spends_little_time_on_a_slow_daemon(monkeypatch):
    clock = SimpleNamespace(now_s=0.0, asking_s=0.0)
    monkeypatch.setattr(names, "time", SimpleNamespace(monotonic=lambda: clock.now_s + clock.asking_s))

    def ask():
        clock.asking_s += 0.5
        return {}

    labels = names.MemberLabels(ask)
    for clock.now_s in range(1_000):
        assert labels.of(f"author {clock.now_s}") is None
    assert 1 <= clock.asking_s <= 11


def test_a_token_that_may_not_see_members_gets_their_ids():
    def refuse():
        raise AccessDeniedError("no right")

    assert names.MemberLabels(refuse).of(ANN) is None


def test_a_list_of_peers_shows_names(cli, fake):
    fake.answers["members"][1]["fields"] = {"name": "ann"}
    assert cli("peer", "ls").out.splitlines()[1].startswith("ann (12D3KooW…RMuD)")
    assert cli("peer", "ls", "--full").out.splitlines()[1].startswith(ANN)
