"""The request by which a busy member offers waiting jobs back to their author, which knows of idle workers."""

import math
from typing import Final

import msgspec
import trio
from cachetools import FIFOCache

from dep2p.errors import AccessDeniedError, Dep2pError, HandlerError, NoHandlerError
from dep2p.node.delivery.lane_choice.reader_lanes import ReaderLanes
from dep2p.node.delivery.log.message_log import MessageLog
from dep2p.node.delivery.readers.known import KnownReaders
from dep2p.node.messaging.service import Messaging
from dep2p.protocols.delivery.job_rules import JobOffer
from dep2p.protocols.messaging.incoming import Request
from dep2p.types import PeerId
lazy from dep2p.node.delivery.jobs.moves import JobMoves

OFFER_REQUEST: Final = "$dep2p/jobs"
_ANSWER_S: Final = 10.0
_AFTER_FAILURE_S: Final = 30.0
_AFTER_REFUSAL_S: Final = 3_600.0
"""How long to send no offers to an author that denies the request."""
_AUTHORS_MAX: Final = 1_024


class JobOffers:
    """Sends this node's offers of waiting jobs to their authors, and answers the offers of other members."""

    def __init__(self, messaging: Messaging, log: MessageLog, known: KnownReaders, lanes: ReaderLanes) -> None:
        self._messaging = messaging
        self._log = log
        self._known = known
        self._lanes = lanes
        self._quiet_until_s: FIFOCache[PeerId, float] = FIFOCache(_AUTHORS_MAX)
        messaging.on_request(OFFER_REQUEST, self._answer)

    async def offer(self, author: PeerId, offer: JobOffer) -> list[int]:
        """Offer waiting jobs back to their author, and return the numbers of the jobs that it has taken back.

        If the request fails, the list is empty and all jobs stay on this node.
        """
        if author == self._known.own:
            return await self._take_back(author, offer)
        if trio.current_time() < self._quiet_until_s.get(author, -math.inf):
            return []
        try:
            body = msgspec.msgpack.encode(offer)
            answer = await self._messaging.request(author, OFFER_REQUEST, body, timeout_s=_ANSWER_S)
            return msgspec.msgpack.decode(answer, type=list[int])
        except (Dep2pError, msgspec.DecodeError) as error:
            is_refused = isinstance(error, NoHandlerError | AccessDeniedError)
            self._quiet_until_s[author] = trio.current_time() + (_AFTER_REFUSAL_S if is_refused else _AFTER_FAILURE_S)
            return []

    async def _answer(self, request: Request) -> bytes:
        try:
            offer = msgspec.msgpack.decode(request.body, type=JobOffer)
        except (msgspec.DecodeError, RecursionError) as error:
            raise HandlerError(f"an offer of a group's messages is malformed: {error}") from None
        return msgspec.msgpack.encode(await self._take_back(request.peer, offer))

    async def _take_back(self, peer: PeerId, offer: JobOffer) -> list[int]:
        return await JobMoves(self._log, self._known, self._lanes).take_back(peer, offer)
