"""The part of an outbox that waits for absent receivers, and the rule that keeps it from blocking the others. Pure.

A receiver is absent while there is no link to it, or while no program there takes its messages. Absent receivers share
the outbox by the rule of `SHARE_OF_FREE`. They can still fill it, because a receiver may leave at any moment with all
of it. The outbox then grows, to twice its limits at most, so that an eighth of it stays usable.
"""

from dep2p.protocols.fairness.shares import SHARE_OF_FREE


class _Backlog:
    def __init__(self) -> None:
        self.sizes: dict[int, int] = {}
        """The bytes of each message, by its number."""
        self.size_bytes = 0


class AbsentBacklogs:
    """Counts the messages that wait for each absent receiver.

    >>> absent = AbsentBacklogs(items_max=16, bytes_max=8_000, message_bytes_max=10)
    >>> for number in range(16):
    ...     absent.add("laptop", number, 10)
    >>> absent.has_used_share("laptop", 10), absent.has_used_share("phone", 10), absent.outbox_limits()
    (True, False, (18, 8000))
    """

    def __init__(self, items_max: int, bytes_max: int, message_bytes_max: int) -> None:
        self.items_max: int = items_max
        self._bytes_max = bytes_max
        self._spare_items = max(1, items_max // (SHARE_OF_FREE + 1))
        self._spare_bytes = min(bytes_max, max(message_bytes_max, bytes_max // (SHARE_OF_FREE + 1)))
        self._backlogs: dict[str, _Backlog] = {}
        self._items = 0
        self._bytes = 0

    def add(self, peer: str, number: int, size_bytes: int) -> None:
        """Count a message, unless it is counted already."""
        backlog = self._backlogs.get(peer)
        if backlog is None:
            backlog = self._backlogs[peer] = _Backlog()
        if number not in backlog.sizes:
            backlog.sizes[number] = size_bytes
            backlog.size_bytes += size_bytes
            self._items += 1
            self._bytes += size_bytes

    def remove(self, peer: str, number: int) -> None:
        """Stop counting a message, if it is counted."""
        backlog = self._backlogs.get(peer)
        if backlog is not None and (size_bytes := backlog.sizes.pop(number, None)) is not None:
            backlog.size_bytes -= size_bytes
            self._items -= 1
            self._bytes -= size_bytes
            if not backlog.sizes:
                del self._backlogs[peer]

    def clear(self, peer: str) -> None:
        """Stop counting all messages of a receiver."""
        if (backlog := self._backlogs.pop(peer, None)) is not None:
            self._items -= len(backlog.sizes)
            self._bytes -= backlog.size_bytes

    def has_used_share(self, peer: str, size_bytes: int) -> bool:
        """Whether a further message would exceed the receiver's share. The first never does: it starts the dialing."""
        backlog = self._backlogs.get(peer)
        if backlog is None:
            return False
        free_items, free_bytes = self.items_max - self._items, self._bytes_max - self._bytes
        return (
            len(backlog.sizes) >= SHARE_OF_FREE * free_items
            or backlog.size_bytes >= SHARE_OF_FREE * free_bytes
            or size_bytes > free_bytes
        )

    @property
    def is_exhausted(self) -> bool:
        """Whether the outbox cannot grow any further for absent receivers."""
        return (
            self._items + self._spare_items >= 2 * self.items_max
            or self._bytes + self._spare_bytes >= 2 * self._bytes_max
        )

    def outbox_limits(self) -> tuple[int, int]:
        """Return the items and bytes that the whole outbox may hold now."""
        return (
            min(2 * self.items_max, max(self.items_max, self._items + self._spare_items)),
            min(2 * self._bytes_max, max(self._bytes_max, self._bytes + self._spare_bytes)),
        )
