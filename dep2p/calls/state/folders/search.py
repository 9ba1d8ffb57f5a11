"""Finds a member that serves a version.

A follower asks its direct neighbours, and then the sharer. It reads the followers' reports only if none of those has
the version, since that costs the square of their number.
"""

import logging
import math
from contextlib import suppress
from enum import Enum, auto
from typing import Final

import anyio

from dep2p.base.seams import entropy
from dep2p.calls.state.folders.fetch import VersionFetch
from dep2p.calls.state.folders.status import followers_in
from dep2p.calls.state.folders.types import FolderAccess
from dep2p.errors import AccessDeniedError, Dep2pError, ProtocolError, RequestTimeoutError
from dep2p.errors.outside_text import one_line
from dep2p.protocols.messaging.folder_versions import SourceAnswer, id_of, proof_of
from dep2p.types import PeerId

_NEIGHBOURS_MAX: Final = 10
_REPORTERS_MAX: Final = 3
_REPORTS_S: Final = 15.0
_SHUN_S: Final = 60.0

_logger = logging.getLogger("dep2p.messaging")


class SearchOutcome(Enum):
    """How one round of questions has ended."""

    COMPLETE = auto()
    MUST_WAIT = auto()
    """Somebody has the version or is about to, and it is not this follower's turn."""
    NOT_FOUND = auto()


def _sample(peers: list[PeerId], most: int) -> list[PeerId]:
    return entropy.rng().sample(sorted(peers), min(len(peers), most))


class SourceSearch:
    """The search for one version. ``waits_for_hub``: a leaf leaves the fetch to a hub that follows."""

    def __init__(self, access: FolderAccess, fetch: VersionFetch, sharer: PeerId, *, waits_for_hub: bool) -> None:
        self.fetch = fetch
        self.denial: str = ""
        """The last refusal for a missing right."""
        self._access, self._sharer, self._waits_for_hub = access, sharer, waits_for_hub
        self._id = id_of(fetch.digest)
        self._shunned_s: dict[PeerId, float] = {}
        self._reporters: list[PeerId] = []
        self._reports_read_s = -math.inf

    async def ask_around(self) -> SearchOutcome:
        """Fetch from the first source that serves. Raises ``OSError``, `Declined` and Dep2pError."""
        await self.fetch.prepare()
        if self.fetch.is_complete:
            return SearchOutcome.COMPLETE
        own, direct, is_leaf = await self._access.neighbourhood()
        waiting = {SourceAnswer.IS_BUSY, *([SourceAnswer.FETCHES] if is_leaf and self._waits_for_hub else [])}
        fetch_name, share_name = self._access.below("fetch"), self._access.below(f"share.{self._id}")
        outcome = await self._ask_each(_sample(direct, _NEIGHBOURS_MAX), fetch_name, own, waiting)
        if outcome is SearchOutcome.NOT_FOUND:
            outcome = await self._ask_each([self._sharer], share_name, own, {SourceAnswer.IS_BUSY})
        if outcome is SearchOutcome.NOT_FOUND:
            reporters = _sample([each for each in await self._read_reporters() if each != own], _REPORTERS_MAX)
            outcome = await self._ask_each(reporters, fetch_name, own, {SourceAnswer.IS_BUSY})
        return outcome

    async def _read_reporters(self) -> list[PeerId]:
        if anyio.current_time() >= self._reports_read_s + _REPORTS_S:
            self._reports_read_s = anyio.current_time()
            with suppress(Dep2pError):
                found = await self._access.values.read(self._access.below("members.>"))
                rows = followers_in(self._access, found, self._id)
                self._reporters = [each.peer for each in rows if each.peer and each.is_following and not each.is_behind]
        return self._reporters

    async def _ask_each(self, peers: list[PeerId], name: str, own: PeerId, waiting: set[SourceAnswer]) -> SearchOutcome:
        outcome = SearchOutcome.NOT_FOUND
        for peer in peers:
            if anyio.current_time() < self._shunned_s.get(peer, -math.inf):
                continue
            before = self.fetch.fetched_blocks
            try:
                async with self._access.stream(peer, name, proof_of(self.fetch.digest, own)) as stream:
                    if await self.fetch.take_from(stream) in waiting:
                        outcome = SearchOutcome.MUST_WAIT
            except AccessDeniedError as error:
                self.denial = one_line(str(error))
            except (ProtocolError, RequestTimeoutError) as error:
                level = logging.WARNING if isinstance(error, ProtocolError) else logging.DEBUG
                _logger.log(level, "cannot fetch %r from %s: %s", self._access.name, peer, one_line(str(error)))
                self._shunned_s[peer] = anyio.current_time() + _SHUN_S
            except Dep2pError:  # it does not follow, has gone, or has taken the turn back
                if self.fetch.fetched_blocks > before:
                    outcome = SearchOutcome.MUST_WAIT
            if self.fetch.is_complete:
                return SearchOutcome.COMPLETE
        return outcome
