"""Which entries of a folder its sender leaves out."""

import glob
import re
from collections.abc import Iterable
from typing import NamedTuple


class _Pattern(NamedTuple):
    text: str
    regex: re.Pattern[str]


class Exclusions:
    """Shell patterns, read much as in a ``.gitignore``. Raises ``ValueError`` for one that cannot be meant.

    A pattern with a slash before its end begins at the folder. Any other matches a name at any depth. A slash at the
    end matches only directories, and ``**`` any number of them.
    """

    def __init__(self, patterns: str | Iterable[str] = ()) -> None:
        texts = [patterns] if isinstance(patterns, str) else patterns
        self._patterns = [_Pattern(text, _compiled(text)) for text in texts]

    def has(self, folder: str, path: str, *, is_directory: bool) -> bool:
        """Whether the entry at ``path`` in the folder of that name is left out."""
        for text, regex in self._patterns:
            # A shell completes a path with the folder's own name, and what it names must not travel.
            is_from_outside = text.removeprefix("./").startswith(f"{folder}/")
            is_match = regex.match(path) or (is_from_outside and regex.match(f"{folder}/{path}"))
            if is_match and (is_directory or not text.endswith("/")):
                return True
        return False


def _compiled(pattern: str) -> re.Pattern[str]:
    names = [name for name in pattern.split("/") if name not in ("", ".")]
    if not names or ".." in names or pattern.startswith("!"):
        raise ValueError(f"cannot exclude {pattern!r}: give a name or a path in the folder, like *.log or build/cache")
    if "/" not in pattern.rstrip("/"):
        names.insert(0, "**")
    return re.compile(glob.translate("/".join(names), recursive=True, include_hidden=True, seps="/"))
