"""The commands of the ledger take the end of an id, as tables print it."""

from types import SimpleNamespace

import pytest

from dep2p.cli.commands.realm import ledger
from dep2p.cli.framework.errors import CliError
from dep2p.cli.framework.render import short_peer

PEER = "12D3KooWlapto" + "x" * 35 + "p3wb"


async def find(monkeypatch, text, *named):
    async def nobody(*_arguments):
        return []

    monkeypatch.setattr(ledger, "chosen_names", nobody)
    report = SimpleNamespace(realm_id="r", members=[SimpleNamespace(peer=PEER, name=""), *named])
    return await ledger.find_member(SimpleNamespace(members=nobody), report, text)


@pytest.mark.parametrize("text", ["p3wb", "xxp3wb", short_peer(PEER)])
async def test_an_ending_that_looks_like_a_name_finds_its_member(monkeypatch, text):
    assert await find(monkeypatch, text) == PEER


async def test_a_name_goes_before_an_ending(monkeypatch):
    assert await find(monkeypatch, "p3wb", SimpleNamespace(peer="other", name="p3wb")) == "other"


@pytest.mark.parametrize("text", ["wb", "lapto"])
async def test_a_misspelt_name_matches_no_other_part_of_an_id(monkeypatch, text):
    with pytest.raises(CliError, match="no known peer"):
        await find(monkeypatch, text)
