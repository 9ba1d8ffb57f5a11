"""Followers in the background, and a network whose hosts each have one uplink."""

import os
import random
from collections import Counter
from contextlib import asynccontextmanager

import trio

from dep2p.testing import MemoryNetwork
from tests.node.pubsub.nodes import until


class Uplinks(MemoryNetwork):
    """`MemoryNetwork` limits each pair alone. This also limits what a host sends to all, and what it receives."""

    def __init__(self):
        super().__init__(latency_s=0.02)
        self.up, self.down, self.sent, self._free_s = {}, {}, Counter(), Counter()

    def post(self, sender, receiver, deliver, size_bytes=0):
        self.sent[sender] += size_bytes
        at_s = trio.current_time()
        for link, rate in (((sender, "up"), self.up.get(sender)), ((receiver, "down"), self.down.get(receiver))):
            if rate and size_bytes > 2_000:  # small packets pass the queue, as with fair queueing
                at_s = self._free_s[link] = max(at_s, self._free_s[link]) + size_bytes / rate
        self._free_at_s[sender, receiver] = max(at_s, self._free_at_s.get((sender, receiver), 0))
        super().post(sender, receiver, deliver, size_bytes)


def release(path, tag, size_bytes=0, seed=0):
    path.mkdir(exist_ok=True)
    (path / "tag").write_text(tag)
    (path / "big").write_bytes(random.Random(seed).randbytes(size_bytes))
    return path


def tag_in(directory):
    path = directory / "current" / "tag"
    return path.read_text() if path.exists() else None


def contents(folder):
    """Return all that a version must preserve."""
    paths = [place / name for place, folders, files in folder.resolve().walk() for name in (*folders, *files)]

    def content(path):
        if path.is_symlink():
            return os.readlink(path)
        return None if path.is_dir() else (path.read_bytes(), bool(path.stat().st_mode & 0o100))

    return {str(each.relative_to(folder.resolve())): content(each) for each in paths}


@asynccontextmanager
async def following(*followers, **options):
    """Run a follower for each pair of a node and a directory, and yield the list of all versions that they yield."""
    got = []

    async def follow(node, directory, task_status):
        async with node.follow_folder("app", directory, **options) as versions:
            task_status.started()
            async for version in versions:
                got.append(version)

    async with trio.open_nursery() as nursery:
        for each in followers:
            await nursery.start(follow, *each)
        yield got
        nursery.cancel_scope.cancel()


async def until_tag(tag, *directories, within_s=120):
    await until(lambda: all(tag_in(each) == tag for each in directories), within_s=within_s)


async def error_of(node):
    """Wait for the first error that a follower reports."""
    with trio.fail_after(120):
        while not (errors := [each.error for each in (await node.folder_status("app")).followers if each.error]):  # noqa: ASYNC110
            await trio.sleep(1)
    return errors[0]
