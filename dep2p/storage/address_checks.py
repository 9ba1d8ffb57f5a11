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


def ignored_part(url: str) -> str:
    """Return a warning if an address tries to name a store of its own within a database; otherwise ""."""
    scheme, _, rest = url.partition("://")
    place, _, query = rest.partition("?")
    parameters = parse_qs(query)
    if scheme.startswith("postgres"):
        found = _SEARCH_PATH.search(" ".join(parameters.get("options", ())))
        if found and found[1] != "dep2p":
            return _warning("its search_path is ignored, and the queues are in the schema dep2p", "a database")
    elif scheme.startswith("redis") and "db" not in parameters:
        number = unquote(place.partition("/")[2]).replace("/", "")
        if number and not number.isdecimal():
            return _warning("its path is no number, so the queues are in database 0", "a number")
    return ""


def _warning(cause: str, own: str) -> str:
    return (
        f"[queues] store: {cause}. One database holds one store, and another node that names it takes these queues "
        f"over when this one stops. Give each deployment {own} of its own"
    )
