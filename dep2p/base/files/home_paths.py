"""Expands ``~`` in the paths that programs pass."""

import logging
import os
from pathlib import Path

_logger = logging.getLogger("dep2p")


def home_path(path: Path | str) -> Path:
    """Expand a leading ``~`` as a shell does, unless the path exists as it is written.

    Releases before 0.11.0 wrote keys and stores into a folder named ``~``, and those must still open. The result never
    starts with ``~``, so a second call changes nothing.
    """
    literal = Path(path)
    if not str(literal).startswith("~"):
        return literal
    expanded = os.path.expanduser(path)
    if expanded.startswith("~") or not os.fspath(path).startswith("~"):  # such as ~draft.txt, or ./~/notes
        return literal.absolute()
    if not os.path.lexists(literal):
        return Path(expanded)
    _logger.warning(
        "using %r, because it exists, although ~ means the home folder. It is found only from this working directory: "
        "stop the program, and move it to %r",
        str(literal.absolute()),
        expanded,
    )
    return literal.absolute()


def home_place(place: Path | str) -> str:
    """Do as `home_path` for a place that may also be a URL, which stays as it is."""
    return str(home_path(place)) if str(place).startswith("~") else str(place)
