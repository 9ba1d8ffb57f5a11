"""What shared values and folders need of a node or a client, and the rule for their names."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from typing import Any, Final, NamedTuple

from dep2p.base.topic_patterns import has_wildcard
from dep2p.topic_types import Lagged, RetainedMessages, TopicMessage
from dep2p.types import Headers

FOLDERS: Final = "folders"
"""The first token of the topics and streams of shared folders."""
_NAME_BYTES_MAX: Final = 128


class ValueAccess(NamedTuple):
    """The retained values of one realm."""

    retain: Callable[[str, bytes, Headers | None, float | None], Awaitable[object]]
    """Takes a topic, a body, its headers, and the seconds until it expires."""
    read: Callable[[str], Awaitable[RetainedMessages]]
    """Does as ``retained``, but raises SealedContentError instead of leaving values out."""
    subscribe: Callable[[str, bool], AbstractAsyncContextManager[AsyncIterator[TopicMessage | Lagged]]]
    """Takes a pattern, and whether the node is to keep its values."""
    hosted: Callable[[AbstractAsyncContextManager[Any], str], AbstractAsyncContextManager[Any]]
    """Prepares a block that has tasks of its own for a program, and takes its name for messages."""


def check_state_name(name: str) -> None:
    """Raise ``ValueError`` unless the name is one token of a topic, so that no name lies inside another."""
    if "." in name or has_wildcard(name) or not (name.isprintable() and 0 < len(name.encode()) <= _NAME_BYTES_MAX):
        raise ValueError(
            f"{name[:80]!r} cannot be a name: give 1 to {_NAME_BYTES_MAX} bytes of printable text, without a dot, and "
            "neither * nor >"
        )
