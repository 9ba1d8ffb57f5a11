"""Share a folder with its followers (client).

Shows: Client.share_folder, Client.follow_folder, Client.folder_status
"""

import asyncio
from pathlib import Path
from tempfile import TemporaryDirectory

from dep2p.client import Client


async def main(dist: Path, signage: Path) -> None:
    async with Client.open() as client, client.follow_folder("signage", signage) as versions:
        await client.share_folder("signage", dist)
        version = await anext(versions)
        print((version.path / "index.html").read_text())  # Welcome
        print((await client.folder_status("signage")).version == version.id)  # True


with TemporaryDirectory() as source, TemporaryDirectory() as target:
    Path(source, "index.html").write_text("Welcome")
    asyncio.run(main(Path(source), Path(target)))
