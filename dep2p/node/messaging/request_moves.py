"""Moves requests to any member from the line of a busy member to a free handler (docs/design/messaging.md).

As with a stream, one member has a request at a time, only that member ends its wait, by starting or refusing it, and
each round asks the other members. But a request stays in its line until a handler elsewhere is free, so it keeps its
place while all are busy. A request that is answered within `_LOOK_S` causes no traffic here.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Final
from zlib import crc32

import msgspec
import trio

from dep2p.errors import AccessDeniedError, Dep2pError, NoHandlerError
from dep2p.node.messaging.any_call import TRIES_MAX, AnyCall
from dep2p.node.messaging.broadcast import to_each
from dep2p.node.messaging.service import Messaging
from dep2p.node.messaging.service_streams import ROUND_S
from dep2p.protocols.services.waiting import WAITING_NAME, WaitingQuery, WaitingReport, decode_waiting, plan_moves
from dep2p.types import PeerId

_LOOK_S: Final = 0.25
"""Seconds without an answer after which a request may be waiting."""
_QUERY_TIMEOUT_S: Final = 3.0


@dataclass(slots=True, eq=False)
class SentRequest:
    """One try of a request."""

    peer: PeerId
    sent_s: float


class RequestMoves:
    """This node's unanswered requests that want the same service."""

    def __init__(self, messaging: Messaging, call: AnyCall, providers: Callable[[AnyCall], list[PeerId]]) -> None:
        """``providers`` returns the members that may take a request, the most promising first."""
        self._messaging = messaging
        self._call = msgspec.structs.replace(call, body=b"", headers=None)
        self._providers = providers
        self.movable: int = crc32(call.described().encode()) or 1
        """The requests' header MOVABLE, which tells them from those that want another group or version."""
        self.may_wait: dict[SentRequest, None] = {}
        """The tries that no member has reported as running, the oldest first."""
        self.waiting: dict[PeerId, int] = {}
        """By member, how many of the requests were waiting for a handler at its last report."""
        self._targets: dict[PeerId, list[PeerId]] = {}
        """The members with a free handler, by the member that was asked to give requests back."""
        self._silent: set[PeerId] = set()
        """Members that refuse the query."""

    def target_for(self, refusing: PeerId) -> PeerId | None:
        """Return the free member for a request that was refused; None if no request was asked back from there."""
        targets = self._targets.get(refusing)
        return targets.pop() if targets else None

    async def run(self) -> None:
        """Move requests until none may be waiting."""
        await trio.sleep(_LOOK_S)
        while self.may_wait:
            late_s = trio.current_time() - _LOOK_S
            late = [each for each in self.may_wait if each.sent_s <= late_s]
            has_moved = bool(late) and await self._round(late)
            must_wait = not has_moved and any(each in self.may_wait for each in late)
            await trio.sleep(ROUND_S if must_wait else _LOOK_S)

    async def _round(self, late: list[SentRequest]) -> bool:
        """Ask who has requests waiting and who is free; return whether any request was asked back."""
        providers = self._providers(self._call)
        if all(each.peer == peer for peer in providers for each in late):
            return False
        reports = await self._ask(dict.fromkeys((each.peer for each in late), 0))
        self._forget_running(late, reports)
        # The numbers are the members' claims, so this node's own count bounds them.
        sent = Counter(each.peer for each in self.may_wait)
        waiting = {peer: min(report.waiting, sent[peer]) for peer, report in reports.items()}
        self.waiting |= waiting
        if not any(waiting.values()):
            return False
        others = [peer for peer in providers if peer not in reports and peer not in self._silent]
        reports |= await self._ask(dict.fromkeys(others[:TRIES_MAX], 0))
        self._targets = plan_moves(waiting, {peer: reports[peer].free for peer in providers if peer in reports})
        has_moves = bool(self._targets)
        await self._ask({peer: len(targets) for peer, targets in self._targets.items()})
        return has_moves

    def _forget_running(self, late: Iterable[SentRequest], reports: Mapping[PeerId, WaitingReport]) -> None:
        """A request may still be on its way to a member that has none waiting, so the running ones are counted."""
        unanswered = [each for each in late if each in self.may_wait]
        sent = Counter(each.peer for each in unanswered)
        running = {peer for peer, report in reports.items() if not report.waiting and report.running >= sent[peer]}
        for each in unanswered:
            if each.peer in running or each.peer in self._silent:
                del self.may_wait[each]

    async def _ask(self, give_back: Mapping[PeerId, int]) -> dict[PeerId, WaitingReport]:
        async def ask(peer: PeerId) -> WaitingReport:
            query = msgspec.json.encode(WaitingQuery(self._call.name, self.movable, give_back[peer]))
            answer = await self._messaging.request(peer, WAITING_NAME, query, timeout_s=_QUERY_TIMEOUT_S)
            return decode_waiting(answer, WaitingReport)

        answers = await to_each(give_back, ask, TRIES_MAX)
        self._silent.update(
            peer for peer, each in answers.items() if isinstance(each, NoHandlerError | AccessDeniedError)
        )
        return {peer: each for peer, each in answers.items() if not isinstance(each, Dep2pError)}
