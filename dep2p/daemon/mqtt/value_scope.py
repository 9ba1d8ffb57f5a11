"""Chooses the topics whose retained values a leaf keeps up to date. Any other site keeps all."""

from collections.abc import Callable, Collection, Iterable
from typing import Final

import trio
from cachetools import TTLCache

from dep2p.daemon.mqtt.cover import is_covered, listed
from dep2p.node.history.retained.service import RetainedValues

_LINGER_S: Final = 86_400.0
"""A device that sleeps without a session still finds its value if it wakes while the uplink is down."""
_LINGERING_MAX: Final = 4_096


class ValueScope:
    """The scope has the configured names, those that clients subscribe to, and those that they did until lately."""

    def __init__(
        self, values: RetainedValues, configured: Collection[str], subscribed: Callable[[], Iterable[str]]
    ) -> None:
        self._values = values
        self._configured = configured
        self._subscribed = subscribed
        self._in_use: set[str] = set()
        self._lingering = TTLCache[str, bool](_LINGERING_MAX, _LINGER_S, trio.current_time)
        self._names: set[str] = set()
        self._scope: list[str] = []

    def add(self, names: Collection[str]) -> None:
        """Take the names and patterns of new subscriptions."""
        new = [each for each in names if each not in self._names]
        self._in_use.update(names)
        self._names.update(new)
        if not all(is_covered(each, self._scope) for each in new):
            self._apply()

    def review(self) -> None:
        """Follow the subscriptions that have begun and ended."""
        before, self._in_use = self._in_use, set(self._subscribed())
        self._lingering.update(dict.fromkeys(sorted(before - self._in_use), True))
        names = self._in_use.union(self._configured, self._lingering)
        if names != self._names:
            self._names = names
            self._apply()

    def _apply(self) -> None:
        self._scope = listed(self._names)
        self._values.keep(self._scope)
