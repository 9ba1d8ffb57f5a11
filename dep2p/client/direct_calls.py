"""What a client needs of a node in its own thread, to send it requests and answers without the link."""

from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager
from typing import Protocol

from dep2p.client.link.shell import LinkShell
from dep2p.control.link import Op, ReplyOp
from dep2p.control.replies import RequestLine


class Diverted(Protocol):
    """The requests of a feed. Its other lines stay in the feed, and never overtake them."""

    def passed_to(self, take: Callable[[RequestLine], None]) -> AbstractContextManager[None]:
        """Call ``take`` with those that have arrived, and with each that arrives within the block."""
        ...


class DirectWay(Protocol):
    """Each call gets the open link that would otherwise carry it, whose order and bounds it keeps."""

    def request(self, op: Op, link: LinkShell) -> Awaitable[bytes] | None:
        """Send a request, and return the wait for its encoded reply, which the caller awaits at once.

        Returns None, with nothing done, if the link must carry it. The wait raises as `LinkShell.answer` does.
        """
        ...

    def reply(self, op: ReplyOp, link: LinkShell) -> bool:
        """Give an answer. Returns False, with nothing done, if the link must carry it."""
        ...

    def diverting(self, feed_id: str) -> AbstractContextManager[Diverted]:
        """Keep the requests of a feed out of it. Enter the block first, or they could overtake some in the feed."""
        ...

    def close(self) -> None:
        """Fail the open requests, and leave later calls to the link. Idempotent."""
        ...
