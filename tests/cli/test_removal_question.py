"""At a terminal, `dep2p realm remove` asks before it cuts off a member's messages."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest
import typer

from dep2p.cli.commands.realm.holdings import confirm_cutting_off


@pytest.mark.parametrize("agrees", [False, True])
def test_the_question_follows_the_holdings_and_decides(monkeypatch, agrees):
    said = []
    monkeypatch.setattr("sys.stdin", SimpleNamespace(isatty=lambda: True))
    monkeypatch.setattr(typer, "confirm", lambda _question, err: said.append("?") or agrees)
    with nullcontext() if agrees else pytest.raises(typer.Abort):
        confirm_cutting_off(SimpleNamespace(json=False, advise=said.append), ["a shard"], force=False)
    assert said == ["a shard", "?"]
