"""Folders for the tests, and what the tests ask about them."""

import os
import random
from pathlib import Path

import trio

from dep2p import FileTransferError


def written(folder, files):
    """``files`` maps paths to their bytes or their size, or to None for a directory."""
    folder.mkdir(parents=True, exist_ok=True)
    for name, content in files.items():
        (path := folder / name).parent.mkdir(parents=True, exist_ok=True)
        if content is None:
            path.mkdir(exist_ok=True)
        else:
            path.write_bytes(
                random.Random(os.fsencode(name)).randbytes(content) if isinstance(content, int) else content
            )
    return folder


def scans(world, count=30, size_bytes=1_000, **more):
    files = {f"plate{number // 10}/{number % 10}.png": size_bytes for number in range(count)}
    return written(world.folder / "scans", files | more)


def content_of(folder):
    return {
        str(path.relative_to(folder)): None if path.is_dir() else path.read_bytes() for path in Path(folder).rglob("*")
    }


def files_of(folder):
    return sorted(name for name, content in content_of(folder).items() if content is not None)


def hidden(inbox):
    """The kinds of the receiver's own files."""
    return sorted(Path(name).suffix for name in os.listdir(inbox) if name.startswith(".dep2p-"))


def reasons(error):
    assert isinstance(error, FileTransferError) and error.reason == "skipped", error
    return {each.path: each.reason for each in error.skipped}


async def yielded(world):
    """The paths in the folder that Bob's loop has got since the last call."""
    await trio.sleep(6)
    arrived, world.arrived[:] = list(world.arrived), []
    return sorted(str(each.path.relative_to(world.inbox / "scans")) for each in arrived)


async def assert_arrived_once(world, source):
    assert content_of(world.inbox / "scans") == content_of(source)
    assert await yielded(world) == files_of(source)
    assert hidden(world.inbox) == [".folder"]
