"""What `dep2p value set` refuses, and what `dep2p folder` says."""

import math
from types import SimpleNamespace
from unittest.mock import AsyncMock

import anyio
import pytest

from dep2p.base.encoding.bodies import CONTENT_TYPE, JSON, TEXT
from dep2p.cli.commands.state.folder import _row, follow_folder
from dep2p.cli.commands.state.value import set_value
from dep2p.cli.framework.command import Invocation
from dep2p.cli.framework.errors import CliError
from dep2p.client import FollowerStatus


@pytest.mark.parametrize(
    ("value", "kind", "present", "is_stored"),
    [
        ("1,90", "auto", [], False),
        ("1.9O", "auto", [(b"1.20", JSON)], False),
        ("1,90", "text", [(b"1.20", JSON)], True),
        ("sold out", "auto", [(b"120", TEXT)], True),
        ("tea, green", "auto", [], True),
    ],
)
def test_text_takes_the_place_of_a_number_only_on_request(monkeypatch, value, kind, present, is_stored):
    found = [SimpleNamespace(body=body, headers={CONTENT_TYPE: each}) for body, each in present]
    calls = SimpleNamespace(set=AsyncMock(), read=AsyncMock(return_value=found))
    client = SimpleNamespace(values=lambda name, realm: calls, _value_access=lambda realm: calls)
    monkeypatch.setattr(Invocation, "with_client", lambda self, body: anyio.run(body, client))
    if is_stored:
        set_value(Invocation(), "prices", "tea", value, kind)
    else:
        with pytest.raises(CliError, match="--type text"):
            set_value(Invocation(), "prices", "tea", value, kind)
    assert [each.args for each in calls.set.await_args_list] == [("tea", value)] * is_stored


@pytest.mark.parametrize("reconnect", [True, False])
def test_a_follower_waits_for_its_daemon_and_says_so(monkeypatch, tmp_path, capsys, reconnect):
    waits = []

    async def note_wait(client):
        waits.append(client._transport.watch.bounds.startup_s)

    with_client = Invocation.with_client
    monkeypatch.setattr(Invocation, "with_client", lambda self, body: with_client(self, note_wait))
    follow_folder(Invocation(given_data_dir=str(tmp_path), reconnect=reconnect), "signage", tmp_path / "signage")
    assert waits == [math.inf if reconnect else 0]
    assert capsys.readouterr().err.count("waiting for the daemon") == reconnect


def test_a_follower_is_not_current_before_the_first_share():
    assert "waiting" in _row(FollowerStatus("shop", None, None, None, "", True, False))
