"""The callbacks that other parts of a node have registered for one kind of a realm's events.

They are called in the order of their registration, in the step in which the event happens, so they must not block. A
callback that is added or removed during a notification takes effect with the next one.
"""

import itertools
import logging
from collections import Counter
from collections.abc import Callable

_logger = logging.getLogger("dep2p.realm")


class RealmSubscribers[T]:
    """The callbacks for one kind of event."""

    def __init__(self, counts: Counter[str]) -> None:
        self._counts = counts
        self._keys = itertools.count()
        self._callbacks: dict[int, Callable[[T], None]] = {}

    def add(self, callback: Callable[[T], None]) -> Callable[[], None]:
        """Register a callback, and return a function that removes it."""
        key = next(self._keys)
        self._callbacks[key] = callback

        def end() -> None:
            self._callbacks.pop(key, None)

        return end

    def notify(self, event: T) -> None:
        """Call each callback. One that raises is logged and counted."""
        for callback in list(self._callbacks.values()):
            try:
                callback(event)
            except Exception:
                # An app's mistake must not end the realm for other subscribers.
                self._counts["subscriber_failures"] += 1
                _logger.exception("a subscriber to a realm's events failed")
