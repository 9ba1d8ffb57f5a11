"""Tells which deliveries were still on their way when a consumer let go, so that they cost no attempt. Pure.

Broker and consumer count the messages of a subscription. The link keeps their order, so those beyond the consumer's
count have not reached it.
"""

from collections import deque


class SentDeliveries:
    """The last messages that were sent to one subscription, each as its partition and number."""

    __slots__ = ("_batches", "_first", "_sent")

    def __init__(self) -> None:
        self._batches: deque[list[tuple[int, int]]] = deque()
        self._first = 0
        """The number of messages before the first of the batches."""
        self._sent = 0

    def add(self, keys: list[tuple[int, int]], held: int) -> None:
        """Count messages in the order of sending. The consumer now holds ``held``, so no more can be on their way."""
        batches = self._batches
        batches.append(keys)
        self._sent += len(keys)
        while batches and self._sent - self._first - len(batches[0]) >= held:
            self._first += len(batches.popleft())

    def after(self, received: int | None) -> list[tuple[int, int]]:
        """Return the messages behind the first ``received``, in their order; none if the consumer has not counted."""
        if received is None:
            return []
        return [key for batch in self._batches for key in batch][max(0, received - self._first) :]
