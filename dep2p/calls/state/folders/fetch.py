"""Fetches one version, from one source after another. Each continues where the one before has ended."""

from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Final

import anyio

from dep2p.calls.files.storing import Declined
from dep2p.calls.state.folders.disk import in_steps, on_disk
from dep2p.calls.state.folders.store import VersionBuild, VersionStore
from dep2p.calls.state.folders.types import BlockStream, FolderProgress, OnFolderProgress
from dep2p.errors import ProtocolError, StreamClosedError
from dep2p.protocols.messaging.file_blocks import block_length, block_name
from dep2p.protocols.messaging.file_transfer import FileVerdictCode
from dep2p.protocols.messaging.folder_versions import (
    COUNT_BYTES,
    ROOT_BYTES_MAX,
    SourceAnswer,
    blocks_in,
    check_blocks,
    check_size,
    digest_of,
    id_of,
)

_WINDOW_BYTES: Final = (131_072, 8 << 20)
"""The least and the most that is asked for in advance. Between them it is what has arrived in the last second or so."""
_NAMES_MAX: Final = 512
_WRITE_BYTES: Final = 1 << 20
_REPORT_S: Final = 0.5

type _Blocks = list[tuple[bytes, bytes]]


async def _next_item(stream: BlockStream) -> bytes:
    if (item := await stream.receive()) is None:
        raise StreamClosedError("the source has ended the stream")
    return item


async def _fetch_blocks(
    stream: BlockStream, names: Iterable[bytes], keep: Callable[[_Blocks], Awaitable[None]]
) -> None:
    """Ask for blocks, and pass them on verified. Requests also tell the source what has arrived, for its turns."""
    unasked, asked, arrived, blocks = deque(names), deque[bytes](), bytearray(), list[tuple[bytes, bytes]]()
    window_bytes, open_bytes, untold_bytes, recent_bytes, unkept_bytes = _WINDOW_BYTES[0], 0, 0, 0, 0
    due_s, is_due = anyio.current_time() + _REPORT_S, False
    while unasked or asked:
        while is_due or (unasked and open_bytes <= window_bytes // 2):
            batch: list[bytes] = []
            while unasked and open_bytes < window_bytes and len(batch) < _NAMES_MAX:
                batch.append(unasked.popleft())
                open_bytes += block_length(batch[-1])
            asked += batch
            await stream.send(untold_bytes.to_bytes(COUNT_BYTES) + b"".join(batch))
            untold_bytes, is_due = 0, False
        arrived += (item := await _next_item(stream))
        open_bytes, untold_bytes, recent_bytes = (
            open_bytes - len(item),
            untold_bytes + len(item),
            recent_bytes + len(item),
        )
        while asked and len(arrived) >= (size_bytes := block_length(asked[0])):
            if block_name(data := arrived.take_bytes(size_bytes)) != asked[0]:
                raise ProtocolError("the source has sent a wrong block")
            blocks.append((asked.popleft(), data))
            unkept_bytes += size_bytes
        if open_bytes < 0:
            raise ProtocolError("the source has sent more than it was asked for")
        window_bytes = min(max(window_bytes, 2 * recent_bytes), _WINDOW_BYTES[1])
        if is_due := anyio.current_time() >= due_s:
            window_bytes = min(max(_WINDOW_BYTES[0], 2 * recent_bytes), _WINDOW_BYTES[1])
            due_s, recent_bytes = anyio.current_time() + _REPORT_S, 0
        if blocks and (is_due or unkept_bytes >= _WRITE_BYTES or not asked):
            await keep(blocks)
            blocks, unkept_bytes = [], 0
    await stream.send(untold_bytes.to_bytes(COUNT_BYTES))


class VersionFetch:
    """Faults of a source raise Dep2pError. Those of the disk or of the version raise ``OSError`` and `Declined`."""

    def __init__(self, store: VersionStore, digest: str, shared_at_s: float, progress: OnFolderProgress) -> None:
        self.digest = digest
        self._store, self._shared_at_s, self._progress = store, shared_at_s, progress
        self._manifest_blocks: dict[bytes, bytes] = {}
        self._known = next(((each.root, each.manifest) for each in store.held() if each.digest == digest), None)
        """The root and the manifest."""
        self._build: VersionBuild | None = None
        self.fetched_blocks: int = 0

    @property
    def is_complete(self) -> bool:
        """Whether all blocks are in the stage."""
        return self._build is not None and not self._build.lacking

    def report(self, waits_for: str = "") -> None:
        """Tell the program how far it has come."""
        build = self._build
        done_bytes, size_bytes = (0, 0) if build is None else (build.done_bytes, build.version.size_bytes)
        self._progress(FolderProgress(id_of(self.digest), done_bytes, size_bytes, waits_for))

    def start_over(self) -> None:
        """After an error of the disk, have the room and the stage checked again."""
        self._build = None

    async def prepare(self) -> None:
        """If the manifest is known, do all that needs no source."""
        if self._build is None and self._known is not None:
            build = await on_disk(partial(self._store.begin, *self._known, self._shared_at_s))
            await in_steps(self._store.fill(build))
            self._build = build
            self.report()

    async def take_from(self, stream: BlockStream) -> SourceAnswer:
        """Read a source's answer, and if it serves, fetch all that is lacking."""
        first = await _next_item(stream)
        if first[:1] not in SourceAnswer or (root_bytes := int.from_bytes(first[1:])) > ROOT_BYTES_MAX:
            raise ProtocolError("the source's answer is malformed")
        if (answer := SourceAnswer(first[:1])) is not SourceAnswer.SERVES:
            return answer
        root = bytearray()
        while len(root) < root_bytes:
            root += await _next_item(stream)
        if digest_of(bytes(root)) != self.digest:
            raise ProtocolError("the source has sent another version")
        self._known = self._known or (bytes(root), await self._fetch_manifest(stream, bytes(root)))
        await self.prepare()
        build = self._build
        assert build is not None

        async def write(blocks: _Blocks) -> None:
            await on_disk(partial(build.write, blocks))
            self.fetched_blocks += len(blocks)
            self.report()

        await _fetch_blocks(stream, list(build.lacking), write)
        return answer

    async def _fetch_manifest(self, stream: BlockStream, root: bytes) -> bytes:
        async def keep(blocks: _Blocks) -> None:
            found.update(blocks)
            self.fetched_blocks += len(blocks)

        try:
            check_size(0, check_blocks(root))
        except ValueError as error:
            raise Declined(FileVerdictCode.REFUSED, f"its manifest is refused: {error}") from None
        found, names = self._manifest_blocks, [name for name, _ in blocks_in(root)]
        held = ((name, self._store.read(name)) for name in names if name not in found)
        found.update({name: data for name, data in await in_steps(held) if data is not None})
        await _fetch_blocks(stream, [name for name in dict.fromkeys(names) if name not in found], keep)
        self._manifest_blocks = {}
        return b"".join(found[name] for name in names)

    async def finish(self) -> None:
        """Switch to the complete version."""
        assert self._build is not None
        await in_steps(self._store.seal(self._build))
        await on_disk(partial(self._store.switch, self._build))
