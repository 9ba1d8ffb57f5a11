"""Decides whether a new subscription waits until the neighbours know it. A thousand in a row must not each wait.

Each program has an allowance of waiting time, so that the burst of one does not take the guarantee from the others.
"""

import logging
import math
from collections import Counter
from typing import Final

import trio
from cachetools import LRUCache

from dep2p.base.token_bucket import TokenBucket
from dep2p.node.pubsub.flushes import Flushes

_TOKEN_S: Final = 0.01
"""The waiting time that one token pays for. A round trip costs at least one, since it also sends a table of readers."""
_BURST_S: Final = 2.0
_WAITING_SHARE: Final = 0.1
"""A program's subscriptions wait for `_BURST_S` in all, and from then on for this share of the time."""
_CHARGED_MAX_S: Final = 0.5
"""So a few subscriptions always wait, also on a slow link or after a timeout."""
_PROGRAMS_MAX: Final = 1_024
_LOG_INTERVAL_S: Final = 600.0

_logger = logging.getLogger("dep2p.pubsub")


class _Allowance:
    def __init__(self) -> None:
        self.tokens = TokenBucket(_WAITING_SHARE / _TOKEN_S, burst=_BURST_S / _TOKEN_S)
        self.quiet_until_s = -math.inf


class EntryWaits:
    """The allowances of one network's programs."""

    def __init__(self, flushes: Flushes, counters: Counter[str]) -> None:
        self._flushes = flushes
        self._counters = counters
        self._allowances: LRUCache[str, _Allowance] = LRUCache(_PROGRAMS_MAX)

    async def wait(self, program: str) -> float | None:
        """Wait for the neighbours, and return the tokens that `refund` may give back; None if it did not wait."""
        allowance = self._allowances.setdefault(program, _Allowance())
        if allowance.tokens.wait_s(trio.current_time()):
            self._skip(program, allowance)
            return None
        began_s = trio.current_time()
        try:
            took_s = await self._flushes.with_all()
        except BaseException:  # a cancellation, which comes in a group
            self._flushes.owe()
            # A poller that gives up sooner than one slow member answers must get to read all the same.
            if not allowance.tokens.wait_s(trio.current_time()):
                allowance.tokens.spend(min(trio.current_time() - began_s, _BURST_S) / _TOKEN_S)
            raise
        if took_s is None:
            return 0.0
        tokens = max(1.0, min(took_s, _CHARGED_MAX_S) / _TOKEN_S)
        allowance.tokens.spend(tokens)
        return tokens

    def refund(self, program: str, tokens: float) -> None:
        """Forgive the wait of a subscription that has ended after it got a message.

        A loop that subscribes, asks and reads the reply is no burst: each of its turns needs the wait.
        """
        if (allowance := self._allowances.get(program)) is not None:
            allowance.tokens.spend(-tokens)

    def _skip(self, program: str, allowance: _Allowance) -> None:
        self._flushes.owe()
        self._counters["flushes_skipped"] += 1
        if trio.current_time() >= allowance.quiet_until_s:
            allowance.quiet_until_s = trio.current_time() + _LOG_INTERVAL_S
            _logger.warning(
                "%s subscribes so often that its subscriptions no longer wait until other members know them, and may "
                "miss their first messages. After the last one, call a client's flush() or a node's handlers_ready()",
                program or "this program",
            )
