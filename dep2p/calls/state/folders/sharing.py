"""``share_folder``: publishes a folder's version, and serves it until followers can do that."""

from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

import anyio

from dep2p.base.concurrency.exception_groups import unwrap_single
from dep2p.base.encoding.bodies import decode_body, decoder_of, encode_message
from dep2p.calls.files.folders.exclusions import Exclusions
from dep2p.calls.state.folders.disk import in_steps, on_disk
from dep2p.calls.state.folders.held import HeldVersion, read_entries
from dep2p.calls.state.folders.source import BlockSource
from dep2p.calls.state.folders.status import followers_in
from dep2p.calls.state.folders.types import FolderAccess, FolderProgress, FolderVersion, OnFolderProgress
from dep2p.calls.state.view import PATIENCE_S, FollowedValues, followed
from dep2p.errors import Dep2pError, FileTransferError, InvalidBodyError
from dep2p.errors.outside_text import one_line
from dep2p.protocols.messaging.folder_versions import EarlierVersion, SharedVersion, encode_manifest, id_of
from dep2p.types import PeerId

_COPIES: Final = 2
_LOOK_S: Final = 0.5
_PROBE_S: Final = 10.0
_PROBES_MAX: Final = 32
_ASKED_S: Final = 5.0
"""A follower that waits for its turn asks more often than this."""


async def _snapshot(folder: Path, exclusions: Exclusions) -> HeldVersion:
    entries = await in_steps(read_entries(folder, exclusions))
    if not any(each.is_file for each in entries):
        raise ValueError(f"{folder} has no file to share, and an empty version would empty the folder of each follower")
    manifest, root = await on_disk(partial(encode_manifest, entries))
    return await on_disk(partial(HeldVersion, folder, root, manifest, entries))


class _FolderShare:
    def __init__(self, access: FolderAccess, version: HeldVersion, progress: OnFolderProgress) -> None:
        self.values = FollowedValues[Any](access.below(""), decoder_of(bytes))
        self.source = BlockSource(lambda: [version], self.values.changed.set)
        self._access, self._version, self._progress = access, version, progress

    def _shared(self) -> tuple[SharedVersion, PeerId] | None:
        if (message := self.values.messages.get("version")) is not None and message.sender is not None:
            with suppress(InvalidBodyError):
                return decode_body(message, SharedVersion), message.sender
        return None

    async def publish(self) -> None:
        own, before = (await self._access.neighbourhood()).own, None
        if (shared := self._shared()) is not None:
            last, sharer = shared
            if last.digest == self._version.digest and sharer == own and self.values.is_current:
                return
            rows = followers_in(self._access, self.values.messages.values(), id_of(last.digest))
            if last.digest != self._version.digest and not all(each.is_behind for each in rows):
                before = EarlierVersion(last.digest, sharer)
            elif sharer == own:  # another member's word on who has shared it would pass for this one's
                before = last.before
        value = encode_message(SharedVersion(self._version.digest, before), None)
        await self._access.values.retain(self._access.below("version"), *value, None)

    async def wait_for_copies(self) -> None:
        version, name = self._version, self._access.name
        shown_by_s = anyio.current_time() + PATIENCE_S
        while True:
            if (shared := self._shared()) is not None and shared[0].digest == version.digest:
                shown_by_s = 0.0
            elif anyio.current_time() >= shown_by_s:  # the subscription may first bring the value before
                raise FileTransferError(f"a later share of {name!r} has replaced this one", "replaced")
            if version.damaged_path:
                path = one_line(str(version.tree / version.damaged_path))
                raise FileTransferError(f"{path} changed while it was being shared: share it again", "changed")
            if not (waits_for := await self._awaited()):
                return
            self.report(waits_for)
            await anyio.sleep(_LOOK_S)

    def report(self, waits_for: str) -> None:
        version = self._version
        self._progress(FolderProgress(version.id, self.source.delivered_bytes, version.size_bytes, waits_for))

    async def _awaited(self) -> str:
        """Return what the share still waits for; "" if it is done."""
        rows = followers_in(self._access, self.values.messages.values(), self._version.id)
        rows = [each for each in rows if each.is_following and each.peer]
        having = [each.peer for each in rows if each.peer and not each.is_behind]
        lacking = [each for each in rows if each.is_behind]
        is_asked = anyio.current_time() < self.source.asked_at_s + _ASKED_S
        if copies := await self._answering(having, _COPIES):
            able = [each.peer for each in lacking if each.peer and not each.error]
            is_done = copies >= _COPIES or not (able and (is_asked or await self._answering(able, 1)))
            return "" if is_done else "a second follower to fetch it"
        if is_asked:
            return "a follower to finish fetching it"
        if failed := next((each for each in lacking if each.error), None):
            return f"a follower that can take it ({one_line(failed.member)} reports: {one_line(failed.error)})"
        return "one of the followers to answer" if rows else "a member to follow it"

    async def _answering(self, peers: list[PeerId], enough: int) -> int:
        """A report outlives its program, and a member counts as up for minutes behind a cut. So ask."""

        async def probe() -> None:
            for peer in unasked:
                with anyio.move_on_after(_PROBE_S), suppress(Dep2pError):
                    async with self._access.stream(peer, self._access.below("fetch"), b"") as stream:
                        if await stream.receive() is not None:
                            answered.add(peer)
                if len(answered) >= enough:
                    group.cancel_scope.cancel()

        unasked, answered = iter(peers), set[PeerId]()
        async with anyio.create_task_group() as group:
            for _ in range(min(len(peers), _PROBES_MAX)):
                group.start_soon(probe)
        return len(answered)


async def share(
    access: FolderAccess, folder: Path, exclusions: Exclusions, progress: OnFolderProgress
) -> FolderVersion:
    """See `Client.share_folder`."""
    version = await _snapshot(folder, exclusions)
    sharing = _FolderShare(access, version, progress)
    with unwrap_single():
        async with (
            followed(access.values, access.below(">"), sharing.values, keeps=False),
            access.accept(access.below(f"share.{version.id}")) as streams,
            anyio.create_task_group() as group,
        ):
            group.start_soon(sharing.source.run, streams)
            sharing.report("the members that keep values")
            with anyio.move_on_after(PATIENCE_S):
                await sharing.values.wait_until_current()
            await sharing.publish()
            await sharing.wait_for_copies()
            group.cancel_scope.cancel()
    return FolderVersion(version.id, folder)
