"""Send a file to a member (client).

Shows: Client.send_file, Client.receive_files
"""

import asyncio
import tempfile
from pathlib import Path

from dep2p.client import Client


async def main(report: Path, inbox: Path) -> None:
    async with Client.open() as client, client.receive_files(inbox) as files:
        await client.send_file(await client.peer_id(), report)
        received = await anext(files)
        print(received.path.name, received.size_bytes)  # report.txt 11


with tempfile.TemporaryDirectory() as folder:
    Path(folder, "report.txt").write_text("all is well")
    asyncio.run(main(Path(folder, "report.txt"), Path(folder, "inbox")))
