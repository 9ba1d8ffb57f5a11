"""Follows the peers of a topic by sampling, so that it agrees with `Node.topic_peers` whatever feeds that."""

from collections.abc import Callable
from typing import Final, Self

import trio

from dep2p.api.control.replies import TopicPeers
from dep2p.errors import TopicNotFoundError
from dep2p.types import PeerId

_SAMPLE_S: Final = 0.5


class TopicPeerWatch:
    """Yields the peers at once, and then whenever they differ. It buffers nothing, so a slow reader cannot lag."""

    def __init__(self, look: Callable[[], TopicPeers]) -> None:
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
        try:
            return frozenset(self._look().peers)
        except TopicNotFoundError:
            return frozenset()
