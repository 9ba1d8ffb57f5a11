"""Send a folder, and send it again.

Shows: Node.send_file, FileTransfer.folder, FolderTotals, SkippedEntry
"""

import tempfile
from pathlib import Path

import trio

from dep2p import FileTransferError
from dep2p.testing import open_nodes


async def main(scans: Path, inbox: Path) -> None:
    async with open_nodes(2) as (laptop, archive), archive.receive_files(inbox):
        for _ in range(2):
            totals = (await laptop.send_file(archive.peer_id, scans)).folder
            assert totals is not None
            print(totals.sent_files, totals.unchanged_files)  # 1 0 | 0 1

        (scans / "first.txt").write_text("a new measurement")
        try:
            await laptop.send_file(archive.peer_id, scans)
        except FileTransferError as error:
            print(error.skipped[0].path, error.skipped[0].reason)  # first.txt exists


with tempfile.TemporaryDirectory() as folder:
    Path(folder, "scans").mkdir()
    Path(folder, "scans", "first.txt").write_text("all is well")
    trio.run(main, Path(folder, "scans"), Path(folder, "inbox"))
