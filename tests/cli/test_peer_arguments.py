"""Every command that takes a peer resolves it: a whole id, the end of one, or ``self``."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final
from unittest.mock import AsyncMock, MagicMock

import pytest

from dep2p.cli.tree import root_command
from tests.cli.conftest import FakeClient

EXTRA: Final = {
    "publish --critical": ["--reliable", "x"],
    "token create --member": ["--rights", "observe"],
    "queue put --peer": ["hello"],
    "queue dlq replay --peer": ["1"],
    "queue dlq rm --peer": ["1"],
    "queue retain --peer": ["--off"],
    "queue seek --peer": ["--to", "start", "--yes"],
    "queue pause --peer": ["--all-channels"],
    "queue resume --peer": ["--all-channels"],
    "queue create --node": ["--realm", "team"],
    "queue schedule set --peer": ["--every", "5"],
    "queue deferred reschedule --peer": ["--delay", "5"],
    "queue expand --node": ["--realm", "team"],
    "queue empty --peer": ["--all-channels", "--yes"],
    "queue replace PEER": ["--yes"],
    "queue replace --peer": ["--yes"],
    "queue durable reset --peer": ["--yes"],
    "queue durable retry --peer": [],
    "queue durable drop --peer": ["--yes"],
    "queue durable rm --peer": ["--yes"],
    "queue batch cancel --peer": ["--yes"],
    "queue batch rm --peer": ["--yes"],
    "queue batch rm --submitter": ["--yes"],
    "queue rm --peer": ["--yes"],
    "queue rm-channel --peer": ["--yes"],
}


def taking_a_peer(group: Any, path: tuple[str, ...] = ()) -> Iterator[tuple[str, list[str]]]:
    """(command and parameter, words that give it an unknown peer) of each place for a peer."""
    for name, command in getattr(group, "commands", {}).items():
        yield from taking_a_peer(command, (*path, name))
    arguments = [each for each in group.params if each.param_type_name == "argument"]
    for each in group.params:
        if not str(each.metavar or "").startswith(("PEER", "[PEER", "WHO")):
            continue
        words = [*path]
        if each.param_type_name == "option":
            words += [each.opts[0], "nosuchpeer"]
        for argument in arguments:
            if argument is each:
                words += ["nosuchpeer", "x"] if argument.nargs == -1 else ["nosuchpeer"]
            elif argument.required:
                words.append("postgresql:///app" if argument.metavar == "DATABASE" else "7")
        key = f"{' '.join(path)} {each.opts[0] if each.param_type_name == 'option' else 'PEER'}"
        yield key, words + EXTRA.get(key, [])


PLACES: Final = dict(taking_a_peer(root_command()))


def test_the_places_for_a_peer_are_found() -> None:
    assert len(PLACES) > 30 and EXTRA.keys() <= PLACES.keys()


@pytest.mark.parametrize("place", PLACES)
def test_a_peer_that_no_known_one_fits_is_refused_by_that_name(
    cli: Callable[..., Any], fake: Any, place: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)  # a command may create the folder that it is given
    for part in ("queues", "outbox"):  # no command gets further than the search for a host
        monkeypatch.setattr(FakeClient, part, MagicMock(hosts=AsyncMock(return_value=[])), raising=False)
    done = cli(*PLACES[place])
    assert done.code == 4 and "no known peer matches 'nosuchpeer'" in done.err, (PLACES[place], done.err)
