"""Send a file to a member.

Shows: Node.send_file, Node.receive_files, FileTransfer, ReceiveFileOptions
"""

import tempfile
from pathlib import Path

import trio

from dep2p import FileTransfer, ReceiveFileOptions
from dep2p.testing import open_nodes


async def main(report: Path, inbox: Path) -> None:
    async with open_nodes(2) as (laptop, archive):
        accepted = ReceiveFileOptions(sender=laptop.peer_id, file_bytes_max=1_000_000)
        async with archive.receive_files(inbox, **accepted) as files:
            sent: FileTransfer = await laptop.send_file(archive.peer_id, report)
            received = await anext(files)
            print(received.path.name, received.size_bytes, received.sha256 == sent.sha256)  # report.txt 11 True


with tempfile.TemporaryDirectory() as folder:
    Path(folder, "report.txt").write_text("all is well")
    trio.run(main, Path(folder, "report.txt"), Path(folder, "inbox"))
