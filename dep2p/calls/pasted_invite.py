"""Finds invites in text that has passed through a chat, a mail or a terminal."""

import re
from collections.abc import Iterator
from typing import Final

_BREAK: Final = r"[\s>\\\u00ad\u200b]*"
"""What a line break, a mail's quotation or an escape of Markdown puts between two characters."""
_PREFIX: Final = re.compile(_BREAK.join("dep2p-invite-v") + rf"{_BREAK}([0-9]{{1,9}}){_BREAK}:?", re.IGNORECASE)
_DASHES: Final = str.maketrans({"\u2010": "-", "\u2011": "-", "\u2013": "--", "\u2014": "--"})
"""Word processors and phones replace two hyphens by a dash."""
_WORD: Final = re.compile(r"[A-Za-z0-9_-]+")


def pasted_invites(text: str) -> Iterator[tuple[str, list[str]]]:
    """Yield the prefix of each invite in its proper spelling, and the runs of base64url characters that follow it.

    Only the invite's checksum can tell which of those runs is its last.

    >>> list(pasted_invites('Use "Dep2p-invite-v1:AB\\n> CD". Bye'))
    [('dep2p-invite-v1:', ['AB', 'CD', 'Bye'])]
    """
    _, *parts = _PREFIX.split(text.translate(_DASHES))
    for version, rest in zip(parts[::2], parts[1::2], strict=True):
        yield f"dep2p-invite-v{version}:", _WORD.findall(rest)
