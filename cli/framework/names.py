"""Members by name in the output for people. The daemon is asked when the first member is shown."""

import math
import time
from collections import Counter
from collections.abc import Callable
from contextvars import ContextVar
from typing import Final

from dep2p.cli.framework.render import short_peer
from dep2p.errors import Dep2pError
from dep2p.errors.outside_text import one_line
lazy from dep2p.cli.framework.resolve import chosen_names, member_names
lazy from dep2p.client import Client

_FRESH_S: Final = 60.0
_NEWCOMER_S: Final = 1.0
"""A peer that was never shown may have joined just now, so the daemon is asked again, but no sooner than this."""
_PAUSE_PER_ASKING: Final = 100
"""Asking blocks the command. Where it is slow, as in a large realm, the pause is this many times as long as it took."""
_UNNAMED_MAX: Final = 4_096
_NAME_CHARS: Final = 32


async def member_labels(client: "Client") -> dict[str, str]:
    """Return the label of each member that has a name.

    A name stands alone only if an admin gave it and it means one member. Any member can choose the field ``name``, so
    the short id follows such a name.
    """
    certified = dict.fromkeys(await member_names(client))
    uses = Counter(name for name, _ in certified)
    labels: dict[str, str] = {}
    for name, peer in [*certified, *await chosen_names(client)]:
        is_plain = (name, peer) in certified and uses[name] == 1
        labels.setdefault(peer, name if is_plain else f"{one_line(name)[:_NAME_CHARS]} ({short_peer(peer)})")
    return labels


class MemberLabels:
    """The labels that one run of a command knows."""

    def __init__(self, ask: Callable[[], dict[str, str]]) -> None:
        self._ask = ask
        self._labels: dict[str, str] = {}
        self._unnamed: set[str] = set()
        self._asked_s = -math.inf
        self._pause_s = 0.0

    def of(self, peer: str) -> str | None:
        """Return the label of a member with a name. May block for a few calls to the daemon."""
        is_known = peer in self._labels or peer in self._unnamed
        now_s = time.monotonic()
        if now_s - self._asked_s > max(self._pause_s, _FRESH_S if is_known else _NEWCOMER_S):
            if len(self._unnamed) >= _UNNAMED_MAX:
                self._unnamed.clear()
            self._unnamed.add(peer)
            least_s = 0.0
            try:
                self._labels = self._ask()
            except Dep2pError:  # no daemon, or a token without the right to see members: ids still identify them
                least_s = _FRESH_S
            self._asked_s = time.monotonic()
            self._pause_s = max(least_s, (self._asked_s - now_s) * _PAUSE_PER_ASKING)
        return self._labels.get(peer)


LABELS: Final[ContextVar[MemberLabels | None]] = ContextVar("labels", default=None)


def member_label(peer: str, *, full: bool = False) -> str:
    """Return a member's name, or else its short id; with ``full``, its whole id."""
    labels = LABELS.get()
    return peer if full else (labels and labels.of(peer)) or short_peer(peer)


def name_or_id(peer: str) -> str:
    """Return a member's name, or else its whole id."""
    labels = LABELS.get()
    return (labels and labels.of(peer)) or peer
