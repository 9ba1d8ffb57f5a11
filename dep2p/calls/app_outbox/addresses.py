"""Which database the address of a relay names. SQLite would take any text as the name of a new file."""

import os
import re
from pathlib import Path
from typing import Final

from dep2p.base.text.database_urls import without_driver
from dep2p.calls.app_outbox.connections import POSTGRES, SQLITE

_NO_FILE: Final = re.compile(r"\s*(:memory:)?$|(?!file:)[^/]{2,}://")
"""Nothing, a database that only the relay would see, or a URL."""
_LIKE_A_SERVER: Final = re.compile(
    r"\b(host|hostaddr|port|dbname|user|password|service|server|database|dsn|pwd)\s*=|:[^:@]*@|:\d{4,5}$|^postgres(ql)?:",
    re.IGNORECASE,
)
"""A connection string of libpq or ODBC, or a URL that lacks a part."""
_LIKE_A_FILE: Final = re.compile(r"[^\s;:]+\.(db|sqlite)3?")


def database_at(address: str | Path) -> str:
    """Return SQLITE or POSTGRES. Raises ``ValueError``, without the address, which may hold a password."""
    text = without_driver(str(address))
    if text.startswith(("postgres://", "postgresql://")):
        return POSTGRES
    is_file = isinstance(address, Path) or _LIKE_A_FILE.fullmatch(text) or os.path.isdir(os.path.dirname(text))
    if _NO_FILE.match(text) or (_LIKE_A_SERVER.search(text) and not is_file):
        raise ValueError(
            "the outbox's address is not understood: give postgresql://USER@HOST:PORT/NAME, "
            "or the path of an SQLite file, such as ./app.db"
        )
    return SQLITE
