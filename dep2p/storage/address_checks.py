"""Finds the parts of a store's address that do not mean what they seem to say."""

import re
from pathlib import Path
from typing import Final
from urllib.parse import parse_qs, unquote

from dep2p.base.files.presence import exists

_VARIABLE: Final = re.compile(r"\$[({A-Za-z_]|%\w+%|\{\{")
"""As shells, Kubernetes, Windows and templates write one."""
_SEARCH_PATH: Final = re.compile(r"""search[_-]path=["']?([^\s,"']*)""")


def refuse_unexpanded(store: str) -> None:
    """Raises ``ValueError`` for a variable that would become the name of a new SQLite file, outside any volume."""
    if _VARIABLE.match(store) and not exists(Path(store)):
        raise ValueError(
            "[queues] store begins with a variable that was not expanded. Write its value, or set DEP2P_QUEUES_STORE "
            "to it. For a file of that name, put ./ in front"
        )


def refuse_ignored_part(url: str) -> None:
    """Raises ``ValueError`` if an address tries to name a store of its own within a database."""
    scheme, _, rest = url.partition("://")
    place, _, query = rest.partition("?")
    parameters = parse_qs(query)
    if scheme.startswith("postgres"):
        found = _SEARCH_PATH.search(" ".join(parameters.get("options", ())))
        if found and found[1] != "dep2p":
            raise _ignored("a search_path, but queues are always in the schema dep2p", "a database")
    elif scheme.startswith("redis") and "db" not in parameters:
        number = unquote(place.partition("/")[2]).replace("/", "")
        if number and not number.isdecimal():
            raise _ignored("a path that is no number, which Redis would take for database 0", "a number")


def _ignored(part: str, own: str) -> ValueError:
    return ValueError(
        f"[queues] store has {part}. Remove it to keep the queues where they are. One database holds one store, so "
        f"give each deployment {own} of its own"
    )
