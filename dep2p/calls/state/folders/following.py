"""The block of ``follow_folder``: it pursues the shared version, reports its state, and serves other followers."""

import logging
from collections.abc import AsyncGenerator, Sequence
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path
from typing import Final, NamedTuple, Self

import anyio

from dep2p.base.concurrency.exception_groups import unwrap_single
from dep2p.base.encoding.bodies import decoder_of, encode_message
from dep2p.base.flag import Flag
from dep2p.base.own_loop import OwnLoop
from dep2p.base.seams import entropy
from dep2p.base.text.member_names import is_member_name
from dep2p.calls.files.storing import Declined, refusal_for
from dep2p.calls.state.folders.disk import in_steps
from dep2p.calls.state.folders.fetch import VersionFetch
from dep2p.calls.state.folders.search import SearchOutcome, SourceSearch
from dep2p.calls.state.folders.source import BlockSource
from dep2p.calls.state.folders.store import VersionStore
from dep2p.calls.state.folders.types import FolderAccess, FolderVersion, OnFolderProgress
from dep2p.calls.state.view import FollowedValues, followed
from dep2p.errors import AccessDeniedError, Dep2pError
from dep2p.errors.outside_text import one_line, sendable
from dep2p.protocols.messaging.folder_versions import FollowerReport, SharedVersion, SourceAnswer
from dep2p.types import PeerId, parse_peer_id

_ASK_AGAIN_S: Final = 1.0
_RETRY_S: Final = 30.0
"""The longest pause after an error. A follower that finds no source also reports that after this time."""
_REPORT_S: Final = 2.0
"""How long the start and the end of the block wait for a report to be stored."""
_ERROR_BYTES_MAX: Final = 512

_logger = logging.getLogger("dep2p.messaging")


class _Target(NamedTuple):
    """The last share. ``shared`` is None if its value cannot be read."""

    shared: SharedVersion | None
    sharer: PeerId
    shared_at_s: float


class FolderFollower:
    """The tasks of one block."""

    def __init__(
        self,
        access: FolderAccess,
        store: VersionStore,
        sharers: Sequence[str],
        progress: OnFolderProgress,
        *,
        is_leaf: bool,
    ) -> None:
        self.store = store
        self.shared: FollowedValues[SharedVersion] = FollowedValues(access.below(""), decoder_of(SharedVersion))
        self.source: BlockSource = BlockSource(store.whole, self.shared.changed.set)
        self.changed: Flag = Flag(anyio.Event)
        """Pulsed when the version or an error changes."""
        self.is_over: bool = False
        self.program_error: tuple[str, str] = ("", "")
        """The id of a version, and why the program cannot use it."""
        self.topic: str = ""
        self._access, self._sharers, self._progress = access, sharers, progress
        self._is_leaf = is_leaf
        self._error = ""
        self._reported: FollowerReport | None = None
        self._set_error("")

    # The version

    def _target(self) -> _Target | None:
        """Return the share that this follower lacks."""
        self.shared.check_key()
        if (message := self.shared.messages.get("version")) is None or message.sender is None:
            return None
        target = _Target(self.shared.values.get("version"), message.sender, message.published_at_s or 0.0)
        slot, intact = self.store.current, self.store.intact()
        if slot is None or intact is None:
            return target
        is_outdated = not self.shared.is_current and target.shared_at_s < slot.shared_at_s  # the node's copy is behind
        return None if is_outdated or (target.shared is not None and target.shared.digest == intact.digest) else target

    async def follow(self) -> None:
        """Pursue each share until it is here or is replaced."""
        while True:
            target = self._target()
            self._set_error("")
            async with anyio.create_task_group() as group:
                if target is not None:
                    group.start_soon(self._pursue, target)
                while self._target() == target:
                    await self.shared.next_change()
                group.cancel_scope.cancel()

    async def _pursue(self, target: _Target) -> None:
        searches: list[SourceSearch] = []
        found_s, retry_s = anyio.current_time(), _ASK_AGAIN_S
        while True:
            try:
                searches = searches or await self._searches(target)
                outcome = await self._try(searches)
            except (Declined, OSError, Dep2pError) as error:
                for each in searches:
                    each.fetch.start_over()
                self._set_error(str(error if isinstance(error, Dep2pError) else refusal_for(error)), error)
                await anyio.sleep(retry_s := min(2 * retry_s, _RETRY_S))
                continue
            if outcome is SearchOutcome.COMPLETE:
                self.shared.changed.set()
                return
            if outcome is SearchOutcome.MUST_WAIT:
                found_s = anyio.current_time()
                self._set_error("")
            elif anyio.current_time() >= found_s + _RETRY_S:
                self._set_error(searches[0].denial or "no member that has the version answers: share it again")
            searches[0].fetch.report("its turn" if outcome is SearchOutcome.MUST_WAIT else "a member that has it")
            pause_s = min(max(_ASK_AGAIN_S, (anyio.current_time() - found_s) / 4), _RETRY_S / 2)
            await anyio.sleep(pause_s * (0.5 + entropy.rng().random()))

    async def _searches(self, target: _Target) -> list[SourceSearch]:
        """Return the search for a share, and one for the version before it. Raises `Declined` and Dep2pError."""

        def search(digest: str, sharer: PeerId, shared_at_s: float) -> SourceSearch:
            fetch = VersionFetch(self.store, digest, shared_at_s, self._progress)
            return SourceSearch(self._access, fetch, sharer, waits_for_hub=bool(shared_at_s))

        # Names are looked up for each share: a machine may have been replaced, and a start needs no network.
        allowed = [await self._access.member_named(each) if is_member_name(each) else each for each in self._sharers]
        if allowed and target.sharer not in allowed:
            raise Dep2pError(f"{target.sharer} has shared a version, and is not among {', '.join(self._sharers)}")
        if target.shared is None:
            raise Dep2pError("the shared version cannot be read: share it again, or upgrade this follower")
        searches = [search(target.shared.digest, target.sharer, target.shared_at_s)]
        if (before := target.shared.before) is not None and (not allowed or before.sharer in allowed):
            with suppress(ValueError):
                searches.append(search(before.digest, parse_peer_id(before.sharer), 0.0))
        return searches

    async def _try(self, searches: list[SourceSearch]) -> SearchOutcome:
        newest, *earlier = searches
        self.store.pursued = {each.fetch.digest for each in searches}
        outcome = await newest.ask_around()
        if outcome is SearchOutcome.COMPLETE:
            self.store.pursued = set()
            await self._switch(newest)
        elif outcome is SearchOutcome.NOT_FOUND and earlier and self.store.intact() is None:
            if await earlier[0].ask_around() is SearchOutcome.COMPLETE:
                await self._switch(earlier[0])
        return outcome

    async def _switch(self, search: SourceSearch) -> None:
        try:
            await search.fetch.finish()
        finally:
            self.changed.pulse()

    # The report

    def _set_error(self, text: str, cause: Exception | None = None) -> None:
        if text and text != self._error:
            _logger.warning("cannot update the folder %r: %s", self._access.name, one_line(str(cause or text)))
        self._error = text
        # Leaves wait for a member that fetches, so two that said so would wait for each other.
        self.source.lacking_answer = SourceAnswer.LACKS if text or self._is_leaf else SourceAnswer.FETCHES
        self.changed.pulse()

    def _state(self) -> FollowerReport:
        intact, error = self.store.intact(), self._error
        if intact is not None:
            error = error or (self.program_error[1] if self.program_error[0] == intact.id else "")
        elif self.store.current is not None:
            error = error or "its current version is damaged, and is being fetched again"
        version, since_s = (None, None) if intact is None else (intact.id, self.store.since_s)
        return FollowerReport(version, since_s, sendable(error, _ERROR_BYTES_MAX), not self.is_over)

    async def report(self) -> None:
        """Store this follower's state if it has changed. Raises only AccessDeniedError."""
        if (state := self._state()) != self._reported:
            self._reported = None
            try:
                await self._access.values.retain(self.topic, *encode_message(state, None), None)
                self._reported = state
            except AccessDeniedError:
                raise
            except Dep2pError as error:
                _logger.debug("cannot report on the folder %r: %s", self._access.name, one_line(str(error)))

    async def keep_reporting(self) -> None:
        """Report each change, until cancelled."""
        pause_s = _ASK_AGAIN_S
        while True:
            await self.report()
            if self._reported is None:
                await anyio.sleep(pause_s := min(2 * pause_s, _RETRY_S))
            elif self._reported == self._state():
                pause_s = _ASK_AGAIN_S
                await self.changed.wait()


class FolderVersions:
    """Yields each version that has become the current one, the stored one first. A slow loop skips to the latest.

    The version that the loop has got last is not deleted.
    """

    def __init__(self, follower: FolderFollower) -> None:
        self._follower = follower
        self._own_loop = OwnLoop()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> FolderVersion:
        self._own_loop.check()
        store = self._follower.store
        while not self._follower.is_over:
            slot = store.current
            if slot is not store.in_use and (version := store.intact()) is not None:
                store.in_use = slot
                return FolderVersion(version.id, version.tree)
            await self._follower.changed.wait()
        raise StopAsyncIteration

    def report_error(self, version: FolderVersion, text: str) -> None:
        """Show in the folder's status why the program cannot use a version, until the next one. "" withdraws that."""
        self._follower.program_error = version.id, text
        self._follower.changed.pulse()


def checked_sharers(sharer: str | Sequence[str] | None) -> list[str]:
    """Return the members whose versions to take; none for all. Raises ``ValueError``."""
    sharers = [] if sharer is None else [sharer] if isinstance(sharer, str) else list(sharer)
    if sharer is not None and not sharers:
        raise ValueError("sharer is empty: name a member, or leave it out to take the versions of all")
    try:
        return [each if is_member_name(each) else parse_peer_id(each) for each in sharers]
    except ValueError:
        raise ValueError(f"sharer is {sharer!r}: give names from the realm's ledger, or whole peer ids") from None


async def _check_stream_right(access: FolderAccess, peers: list[PeerId]) -> None:
    """Raise AccessDeniedError. This node checks a token's right, and only another member checks this node's."""
    for peer in peers:
        try:
            with anyio.move_on_after(_REPORT_S):
                async with access.stream(peer, access.below("fetch"), b"") as stream:
                    await stream.receive()
        except AccessDeniedError:
            raise
        except Dep2pError:  # it need not follow
            pass


@asynccontextmanager
async def followed_folder(
    access: FolderAccess, directory: Path, sharers: Sequence[str], free_bytes_min: int, progress: OnFolderProgress
) -> AsyncGenerator[FolderVersions]:
    """See `Client.follow_folder`."""
    with closing(VersionStore(directory, access.name, free_bytes_min)) as store, unwrap_single():
        await in_steps(store.open())
        own, direct, is_leaf = await access.neighbourhood()
        follower = FolderFollower(access, store, sharers, progress, is_leaf=is_leaf)
        follower.topic = access.below(f"members.{await access.own_name() or own}")
        try:
            async with (
                followed(access.values, access.below("version"), follower.shared, keeps=True),
                access.accept(access.below("fetch")) as streams,
                anyio.create_task_group() as group,
            ):
                group.start_soon(follower.source.run, streams)
                await _check_stream_right(access, [own, *direct[:1]])
                with anyio.move_on_after(_REPORT_S):
                    await follower.report()
                group.start_soon(follower.keep_reporting)
                group.start_soon(follower.follow)
                try:
                    yield FolderVersions(follower)
                finally:
                    follower.is_over = True
                    group.cancel_scope.cancel()
        finally:
            follower.changed.pulse()
            with anyio.move_on_after(_REPORT_S, shield=True), suppress(Dep2pError):
                if follower.is_over:
                    await follower.report()
