"""Follows the readers of a topic by sampling, because a member's presence can change without an event."""

from collections.abc import Callable, Iterable
from typing import Final, Self

import trio

from dep2p.types import PeerId

_SAMPLE_S: Final = 0.5


class TopicPeerWatch:
    """Yields the peers at once, and then whenever they differ. It buffers nothing, so a slow reader cannot lag."""

    def __init__(self, look: Callable[[], Iterable[PeerId]]) -> None:
        """Raises the errors of ``look``, such as NotInRealmError."""
        self._look = look
        self._reported: frozenset[PeerId] | None = None
        self._peers()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> frozenset[PeerId]:
        await trio.lowlevel.checkpoint()
        while (peers := self._peers()) == self._reported:  # noqa: ASYNC110
            await trio.sleep(_SAMPLE_S)
        self._reported = peers
        return peers

    def _peers(self) -> frozenset[PeerId]:
        return frozenset(self._look())
