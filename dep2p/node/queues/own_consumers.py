"""The exclusive consumers of this node, so that it can tell a broker which of them have ended.

A broker keeps the partitions of a consumer without a link for a whole lease, because the consumer may still work. Its
node knows better. It answers only for names that carry its mark, and marks only consumers that it would hear of while
they work: those in this process, and clients that stop or report to the daemon when they lose it.
"""

import hashlib
import math
from collections.abc import Generator
from contextlib import contextmanager
from typing import Final

import trio

from dep2p.node.queues.types import SubscribeOptions
from dep2p.protocols.queues.wire.exclusive import MEMBER_BYTES

_MARK_BYTES: Final = 4
_REMEMBERED_MAX: Final = 4_096
_ANY_QUEUE: Final = ""


class OwnConsumers:
    """Names the exclusive consumers of a node, and knows when each was here last. It outlives realms and terms."""

    def __init__(self, peer: str = "") -> None:
        self.peer: str = peer
        """The node's peer id."""
        self._open: dict[tuple[str, bytes], int] = {}
        self._last_s: dict[tuple[str, bytes], float] = {}
        self._unknown_s: float | None = None
        """A consumer that is not remembered may have been here until then."""

    def name(self, options: SubscribeOptions, random: bytes) -> bytes:
        """Return the name of a new consumer in its group. ``random``: `MEMBER_BYTES` bytes."""
        if not options.resume_token:
            return self._marked(random)
        name = _hashed(options.resume_token)
        return self._marked(name) if options.watches_connection else name

    def _marked(self, name: bytes) -> bytes:
        stem = name[:-_MARK_BYTES]
        return stem + hashlib.blake2b(stem + self.peer.encode(), digest_size=_MARK_BYTES).digest()

    @contextmanager
    def running(self, queue: str, name: bytes) -> Generator[None]:
        """Run the block in which a consumer may work."""
        self._open[queue, name] = self._open.get((queue, name), 0) + 1
        try:
            yield
        finally:
            if left := self._open.pop((queue, name)) - 1:
                self._open[queue, name] = left
            self._remember(queue, name)

    def keep_alive(self, resume_token: str) -> None:
        """Note that a client still works on messages of a consumer whose connection may be lost."""
        self._remember(_ANY_QUEUE, self._marked(_hashed(resume_token)))

    def _remember(self, queue: str, name: bytes) -> None:
        self._last_s.pop((queue, name), None)
        self._last_s[queue, name] = trio.current_time()
        if len(self._last_s) > _REMEMBERED_MAX:
            forgotten_s = self._last_s.pop(next(iter(self._last_s)))
            self._unknown_s = None if self._unknown_s is None else max(self._unknown_s, forgotten_s)

    def serving(self) -> None:
        """Note that the node serves from now on: clients of its last run need time to come back."""
        self._unknown_s = trio.current_time()

    def gone_s(self, queue: str, name: bytes) -> float:
        """Return for how long a consumer has certainly not been here: 0 if it is here, or if this node cannot know."""
        now = trio.current_time()
        if self._unknown_s is None:
            self._unknown_s = now
        if (queue, name) in self._open or self._marked(name) != name:
            return 0.0
        return now - max(self._unknown_s, *(self._last_s.get((each, name), -math.inf) for each in (queue, _ANY_QUEUE)))


def _hashed(resume_token: str) -> bytes:
    return hashlib.blake2b(resume_token.encode("utf-8", "surrogatepass"), digest_size=MEMBER_BYTES).digest()
