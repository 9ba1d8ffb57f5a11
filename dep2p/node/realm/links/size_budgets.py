"""Each member's budget for messages over this node's size limit. One for a node, so that all links share it."""

import logging
import math
from functools import partial
from typing import Final

import trio

from dep2p.base.token_bucket import TokenBucket
from dep2p.errors.size_advice import raise_at_receiver, raise_node_limit
from dep2p.protocols.fairness.ledger import MEMBERS_MAX, QuotaLedger
from dep2p.protocols.wire.oversized import SizeGuard
from dep2p.types import PeerId

logger: logging.Logger = logging.getLogger("dep2p.links")

SKIPPED_BYTES_PER_S: Final = 16 << 20
SKIPPED_BURST_BYTES: Final = 64 << 20
_LOG_PAUSE_S: Final = 60.0


class _Budget:
    __slots__ = ("bucket", "logged_s")

    def __init__(self) -> None:
        self.bucket = TokenBucket(SKIPPED_BYTES_PER_S, SKIPPED_BURST_BYTES)
        self.logged_s = -math.inf


class SizeBudgets:
    """Decides which oversized messages fail alone, and reports them in the log and in the ledger of quotas."""

    def __init__(self, ledger: QuotaLedger) -> None:
        self._ledger = ledger
        self._budgets: dict[PeerId, _Budget] = {}

    def guard(self, member: PeerId, own: PeerId, bytes_max: int) -> SizeGuard:
        """Return the guard of a link to a verified member. ``bytes_max`` is this node's limit."""
        return SizeGuard(partial(self.may_skip, member, bytes_max), raise_at_receiver(own, bytes_max))

    def may_skip(self, member: PeerId, bytes_max: int, size_bytes: int) -> bool:
        """Report a message that this node does not take, and return whether the member's budget covers it."""
        budget, now = self._budget_of(member), trio.current_time()
        if is_covered := budget.bucket.available(now) >= size_bytes:
            budget.bucket.spend(size_bytes)
        self._ledger.refuse(member, "message_size")
        if now >= budget.logged_s + _LOG_PAUSE_S:
            budget.logged_s = now
            logger.warning(
                "%s sent a message that is too large for this node: %d bytes, with a limit of %d. %s",
                member,
                size_bytes,
                bytes_max,
                raise_node_limit(size_bytes),
            )
        return is_covered

    def _budget_of(self, member: PeerId) -> _Budget:
        if member not in self._budgets:
            if len(self._budgets) >= MEMBERS_MAX:
                del self._budgets[next(iter(self._budgets))]
            self._budgets[member] = _Budget()
        return self._budgets[member]
