"""A place in one log, short enough for a reader to bring it back when it reconnects. Pure."""

import re
from typing import NamedTuple, Self


class Bookmark(NamedTuple):
    """Unlike a `Position` it has no marks of authors, so in another log only its time counts."""

    log: int
    run: int
    seq: int
    live_from: int
    """While the last values are read: the first number that is live. Otherwise 0."""
    since_ms: int
    """`Position.since_s`."""
    at_ms: int
    """When the message at this place was first stored."""

    def text(self) -> str:
        """Return the form that readers hold."""
        return "-".join([f"{each:x}" for each in self])

    @classmethod
    def parse(cls, text: str) -> Self | None:
        """Return the bookmark of a `text`, or None for anything else."""
        if not re.fullmatch(r"[0-9a-f]{1,16}(-[0-9a-f]{1,16}){5}", text):
            return None
        return cls(*[int(each, 16) for each in text.split("-")])
