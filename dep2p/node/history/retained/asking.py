"""Finds the copies from which a reader gets its values, and whether they are current."""

import math
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

import trio

from dep2p.errors import Dep2pError
from dep2p.node.history.retained.keepers import Keepers, no_keeper_error, no_member_error
from dep2p.protocols.capture.retained_wire import DescribeValues, ValuesDescribed
from dep2p.types import PeerId
lazy from dep2p.node.history.retained.exchange import ValueExchange
lazy from dep2p.node.history.retained.value_copy import ValueCopy

_OTHERS_S: Final = 2.0
_OTHERS_ROUND_TRIPS: Final = 6
"""How long a waiting program is kept from this node's own copy by keepers that do not answer."""

type KeptCopy = tuple[ValueCopy, ValueExchange]


class DescribedCopies(NamedTuple):
    """The copies to read."""

    by_keeper: dict[PeerId, ValuesDescribed]
    is_confirmed: bool
    """Whether another keeper has answered, or this node knows that there is none."""


class CopyQuestions:
    """Asks on behalf of one reader. ``kept`` returns this node's copy; with ``open_copy``, it is to keep the topic."""

    def __init__(
        self,
        keepers: Keepers,
        topic: str,
        kept: Callable[[], KeptCopy | None],
        open_copy: Callable[[], Awaitable[KeptCopy]] | None,
    ) -> None:
        self.keepers = keepers
        self.topic = topic
        self.keeps: bool = open_copy is not None
        self._kept = kept
        self._open_copy = open_copy

    def own(self) -> dict[PeerId, ValuesDescribed]:
        """Describe this node's copy as it is now, if it has one."""
        kept = self._kept()
        return {} if kept is None else {self.keepers.own: kept[0].describe()}

    async def describe(
        self, cursors: dict[PeerId, tuple[int, int]], *, is_live: bool, is_awaited: bool
    ) -> DescribedCopies:
        """Ask the best keepers. Raises PeerNotFoundError where an answer would only show this node's ignorance.

        It advances the ``cursors`` of keepers whose values it has brought into this node's copy.
        """
        keepers, topology = self.keepers, self.keepers.membership.topology
        if (kept := self._kept()) is not None:
            await kept[1].until_filled()
        # A copy that is filled has waited for the first member already.
        ranked = await (keepers.ranked_when_met(self.topic) if kept is None else keepers.ranked(self.topic))
        others = [each for each in ranked if each != keepers.own]
        limit_s = math.inf
        if kept is not None and is_awaited and others and self._has_some(kept[0]):
            limit_s = topology.timeout_s(_OTHERS_S, _OTHERS_ROUND_TRIPS, others[0])
        request = DescribeValues(wants_news=is_live and topology.is_leaf)
        replies: dict[PeerId, ValuesDescribed] = {}
        errors: list[Dep2pError] = []
        with trio.move_on_after(limit_s):
            replies, errors = await keepers.ask_ranked(others, request, ValuesDescribed, with_own=False)
        if replies:
            await self._fetch(replies, cursors)
            return DescribedCopies(replies | self.own(), True)
        if keepers.knows_no_other() and (keepers.includes_own or keepers.own in ranked):
            return DescribedCopies(self.own(), True)
        if (kept := self._kept()) is not None and self._has_some(kept[0]):
            return DescribedCopies(self.own(), False)
        if is_live and is_awaited and keepers.stands_alone():  # a subscription cannot raise, and must not stall
            return DescribedCopies(self.own(), False)
        raise no_keeper_error(self.topic, errors) if keepers.has_met else no_member_error()

    def _has_some(self, copy: "ValueCopy") -> bool:
        """Whether the copy can speak for the topic. A leaf's is partial, and a new node's has only its own values."""
        is_whole = not self.keepers.membership.topology.is_leaf and bool(self.keepers.announced())
        return is_whole or any(copy.table.changed(self.topic, 0, copy.table.end)[0])

    async def _fetch(self, replies: dict[PeerId, ValuesDescribed], cursors: dict[PeerId, tuple[int, int]]) -> None:
        """Fill this node's copy first. Otherwise the values would travel once for the reader, and once for the copy."""
        for peer, copy in replies.items():
            if self._open_copy is None or copy.run == cursors.get(peer, (0, 0))[0]:
                continue
            own, exchange = await self._open_copy()
            if own.describe().digest == copy.digest or await exchange.catch_up(peer):
                cursors[peer] = copy.run, copy.end
