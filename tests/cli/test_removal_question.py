"""`dep2p realm remove` and `admit` ask before they cut off a member's messages."""

from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
import trio
import typer

from dep2p.cli.commands.realm import ledger
from dep2p.cli.commands.realm.holdings import confirm_cutting_off
from dep2p.cli.framework.errors import CliError
from dep2p.control.holdings import MemberHoldings, shard_holding


@pytest.mark.parametrize("agrees", [False, True])
def test_the_question_follows_the_holdings_and_decides(monkeypatch, agrees):
    said = []
    monkeypatch.setattr("sys.stdin", SimpleNamespace(isatty=lambda: True))
    monkeypatch.setattr(typer, "confirm", lambda _question, err: said.append("?") or agrees)
    with nullcontext() if agrees else pytest.raises(typer.Abort):
        confirm_cutting_off(SimpleNamespace(json=False, advise=said.append), ["a shard"], force=False)
    assert said == ["a shard", "?"]


def admit(monkeypatch, held, **options):
    """Run the command in a script, for the member `hall` with these rights and two shards. Return the realm's calls."""
    member = SimpleNamespace(peer="peer", name="hall", role="member", rights=held.split())
    realm = AsyncMock()
    realm.ledger.return_value, realm.admit.return_value = SimpleNamespace(members=[member]), SimpleNamespace(members=[])
    realm._holdings.return_value = MemberHoldings(tuple(shard_holding("team", name, 1) for name in ("hall", "bills")))
    monkeypatch.setattr(ledger, "find_member", AsyncMock(return_value="peer"))
    monkeypatch.setattr(ledger, "_report", AsyncMock())
    client = SimpleNamespace(governance=lambda _realm: realm)
    ledger.admit(
        SimpleNamespace(json=True, warn=print, with_calls=lambda body: trio.run(body, client)), "hall", **options
    )
    return realm


@pytest.mark.parametrize(
    ("held", "wanted"),
    [("queue-host:hall", "queue-host:hall publish"), ("queue-host", "queue-host:{name},queue-host:bills")],
)
def test_new_rights_that_cut_off_nothing_more_are_granted(monkeypatch, held, wanted):
    admit(monkeypatch, held, rights=[wanted]).admit.assert_awaited_once()


def test_no_member_is_asked_about_a_device_that_may_store_no_queue(monkeypatch):
    admit(monkeypatch, "publish:a", rights=["publish:b"])._holdings.assert_not_awaited()


@pytest.mark.parametrize("options", [{"role": "reader"}, {"name": "porch"}])
def test_a_change_that_cuts_off_a_shard_is_refused(monkeypatch, options):
    with pytest.raises(CliError, match="would cut off"):
        admit(monkeypatch, "queue-host:{name}", **options)


def test_the_rights_that_a_new_role_keeps_are_spelled_out_for_a_daemon_that_would_widen_them(monkeypatch):
    _, terms = admit(monkeypatch, "publish:a subscribe:a", role="reader").admit.await_args.args
    assert str(terms.rights) == "subscribe:a"
