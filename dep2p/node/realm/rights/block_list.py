"""The peers that this node has nothing to do with, whatever their realms say."""

import logging
from collections.abc import Callable, Generator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import msgspec
import trio

from dep2p.base.arguments import checks_arguments, unchecked
from dep2p.base.files.formats import BLOCKED
from dep2p.base.files.private_file import replace_private_file
from dep2p.base.files.stored_json import JsonListFile
from dep2p.base.seams import threads, time
from dep2p.control.rights import BlockedPeer
from dep2p.errors import StoreError
from dep2p.host.interface import Host
from dep2p.types import PeerId, parse_peer_id

BLOCKED_MAX: Final = 10_000
REASON_LENGTH_MAX: Final = 200

_logger = logging.getLogger("dep2p.node")


@checks_arguments
class BlockList:
    """The peers that this node blocks: ``await node.blocks.add(peer, reason="floods")``.

    The node has no connection to a blocked peer, and neither delivers nor forwards the messages that the peer publishes
    through others. Other nodes are not told about the block. With a data directory the list survives restarts.
    """

    def __init__(self, host: Host, data_dir: Path | None, resolve: Callable[[str], PeerId] = PeerId) -> None:
        self._resolve = resolve
        self._host = host
        path = None if data_dir is None else data_dir / "blocked.json"
        self._file = None if path is None else JsonListFile(path, BLOCKED, BlockedPeer, lambda entry: entry.peer)
        self._blocked: dict[PeerId, BlockedPeer] = {}
        self._watchers: list[Callable[[PeerId, float | None], None]] = []
        self._writing = trio.Lock()

    async def add(self, peer: str, *, reason: str = "") -> BlockedPeer:
        """Block a peer and close its connections now. Blocking it again replaces the reason (at most 200 characters).

        Raises ``ValueError`` for a malformed id or reason, the node's own id, or more than 10,000 peers; StoreError
        when the disk fails: the block then lasts until the node stops.
        """
        peer = parse_peer_id(self._resolve(peer))
        if peer == self._host.peer_id:
            raise ValueError("a node cannot block itself")
        if len(reason) > REASON_LENGTH_MAX or not reason.isprintable():
            raise ValueError(f"a reason must be one line of at most {REASON_LENGTH_MAX} characters")
        if peer not in self._blocked and len(self._blocked) >= BLOCKED_MAX:
            raise ValueError(f"{BLOCKED_MAX} peers are blocked, the most allowed: unblock some")
        # A later time would let in, from history, what the peer has published since the first block.
        since_s = self._blocked[peer].blocked_at_s if peer in self._blocked else round(time.time(), 3)
        entry = self._blocked[peer] = BlockedPeer(peer=peer, reason=reason, blocked_at_s=since_s)
        self._apply(peer, since_s)
        _logger.info("blocked %s: %s", peer, reason or "no reason was given")
        await self._store()
        return entry

    async def remove(self, peer: str) -> bool:
        """Unblock a peer; return False if it was not blocked. Raises StoreError when the disk fails."""
        peer = self._resolve(peer)
        was_blocked = self._blocked.pop(peer, None) is not None
        if was_blocked:
            self._apply(peer, None)
            _logger.info("unblocked %s", peer)
        await self._store()  # also when nothing changed: this call may repeat one whose write failed
        return was_blocked

    def listing(self) -> list[BlockedPeer]:
        """List the blocked peers, in the order they were blocked."""
        return list(self._blocked.values())

    def load(self) -> None:
        """Block the peers of the file. The node calls it before it joins a realm. Raises StoreError."""
        if self._file is None:
            return
        try:
            for entry in self._file.read():
                self._blocked[parse_peer_id(entry.peer)] = entry
                self._apply(entry.peer, entry.blocked_at_s)
        except FileNotFoundError:
            return
        except (OSError, ValueError, msgspec.DecodeError) as error:
            raise StoreError(
                f"cannot read the blocked peers in {self._file.path}: {error}. Fix the file, or delete it to block none"
            ) from None

    @unchecked
    @contextmanager
    def watched(self, set_blocked: Callable[[PeerId, float | None], None]) -> Generator[None]:
        """Report the blocked peers to a part of the node, and each change while the block of code runs.

        ``set_blocked`` gets the Unix time of a peer's block, or None when the block ends.
        """
        for peer, entry in self._blocked.items():
            set_blocked(peer, entry.blocked_at_s)
        self._watchers.append(set_blocked)
        try:
            yield
        finally:
            self._watchers.remove(set_blocked)

    def _apply(self, peer: PeerId, since_s: float | None) -> None:
        self._host.set_blocked(peer, blocked=since_s is not None)
        for set_blocked in self._watchers:
            set_blocked(peer, since_s)

    async def _store(self) -> None:
        if self._file is None:
            return
        with trio.CancelScope(shield=True):
            async with self._writing:
                content = self._file.content_of(self.listing())
                try:
                    await threads.run_sync(replace_private_file, self._file.path, content)
                except OSError as error:
                    raise StoreError(
                        f"cannot write {self._file.path}: {error.strerror or error}. The change is in effect until "
                        "the node "
                        "stops: repeat it when the disk is writable again"
                    ) from None
