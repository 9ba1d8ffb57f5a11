"""Share a folder with its followers (node).

Shows: Node.share_folder, Node.follow_folder, Node.folder_status, FolderVersion, FolderProgress, FolderStatus,
FolderVersions, FollowerStatus
"""

from pathlib import Path
from tempfile import TemporaryDirectory

import trio

from dep2p.testing import open_nodes


async def main(dist: Path, signage: Path) -> None:
    async with open_nodes(2) as (office, shop), shop.follow_folder("signage", signage) as versions:
        await office.share_folder("signage", dist)
        version = await anext(versions)
        print((version.path / "index.html").read_text())  # Welcome
        print((await office.folder_status("signage")).version == version.id)  # True


with TemporaryDirectory() as source, TemporaryDirectory() as target:
    Path(source, "index.html").write_text("Welcome")
    trio.run(main, Path(source), Path(target))
