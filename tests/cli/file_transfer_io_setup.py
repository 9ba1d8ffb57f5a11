"""What `test_file_transfer_io.py` shares with other tests."""

import os
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import anyio
import cbor2

from dep2p import FileTransfer, PeerNotFoundError
from dep2p.cli.commands.stream import receive
from dep2p.cli.commands.stream import send as transfer
from dep2p.cli.framework.command import Invocation
from dep2p.protocols.messaging.file_transfer import DATA_ITEM_BYTES_MAX
from dep2p.types import PeerId

ANN = "12D3KooWHdiAxVd8uMQR1hGWXccidmfCwLqcMpGwR6QcTP6QRMuD"
BOB = "12D3KooWLbtq3zyR1sr5LJrvc5rVBsqXLSRPVG3tMQ8g4PPcNaM8"
CONTENT = os.urandom(5 * DATA_ITEM_BYTES_MAX + 12_345)


class World:
    """Ann's files and Bob's directory; each transfer gets a fresh stream."""

    def __init__(self, root: Path, pair: Callable[..., tuple[Any, Any]]) -> None:
        self.pair = pair
        self.source = root / "ann" / "video.mkv"
        self.source.parent.mkdir()
        self.source.write_bytes(CONTENT)
        self.inbox = root / "bob"
        self.inbox.mkdir()
        self.run = Invocation(quiet=True)

    @property
    def target(self) -> Path:
        return self.inbox / "video.mkv"

    @property
    def parts(self) -> list[Path]:
        return sorted(self.inbox.glob(".dep2p-*.part"))

    def _inbox(self, **options: Any) -> Any:
        chosen: dict[str, Any] = {"force": False, "only": None, "wanted": None} | options
        return receive.Inbox(self.run, self.inbox, **chosen)

    async def transfer(
        self, *, break_after: int | None = None, path: Path | None = None, attempts: int = 2, **options: Any
    ) -> FileTransfer:
        """Send the file once; ``break_after`` items of the sender, the receiver is gone."""
        inbox = self._inbox(**options)
        ends = [self.pair(ANN, BOB, "dep2p.file") for _ in range(attempts)]
        mine = [mine for mine, _ in ends]
        mine[0].break_after = break_after
        timeout_s = 10 if break_after is None else 0.2

        class Client:
            def stream(self, peer: str, name: str, *, realm: str | None, **_options) -> Any:
                assert (peer, name, realm) == (BOB, "dep2p.file", None)
                if break_after is not None and len(mine) < attempts:
                    raise PeerNotFoundError("gone")
                return mine.pop(0)

        sent: list[FileTransfer] = []
        error: list[Exception] = []
        with anyio.fail_after(30):
            async with anyio.create_task_group() as tasks:
                for _, theirs in ends:
                    tasks.start_soon(inbox.take, theirs)
                try:
                    client: Any = Client()
                    bob = transfer.FileDestination(client, PeerId(BOB), "dep2p.file", timeout_s, realm=None)
                    sent.append(await transfer.send_file(self.run, bob, path or self.source))
                except Exception as raised:
                    error.append(raised)
                for unused in mine:
                    unused.reset()
        if error:
            raise error[0]
        return sent[0]

    async def receive_items(self, *items: bytes, answers: int = 0, **options: Any) -> list[Any]:
        """A hand-made sender: sends the items, after each of the first ``answers`` it waits for an item."""
        mine, theirs = self.pair(ANN, BOB, "dep2p.file")
        got: list[Any] = []
        with anyio.fail_after(30):
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(self._inbox(**options).take, theirs)
                for number, item in enumerate(items):
                    await mine.send(item)
                    if number < answers:
                        got.append(cbor2.loads(await anext(mine)))
                await mine.send_eof()
                try:
                    async for item in mine:
                        got.append(cbor2.loads(item))
                except Exception as error:
                    got.append(error)
        return got


def go(body: Callable[[], Awaitable[Any]]) -> Any:
    return anyio.run(body)
