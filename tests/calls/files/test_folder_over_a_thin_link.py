"""No file of a folder waits for a round trip of its own."""

from pathlib import Path

import pytest
import trio

from tests.calls.files.folders import content_of, written
from tests.simulation.thin_links.world import thin_world

FILES, FILE_BYTES, KBIT = 300, 2_000, 128


async def test_small_files_take_little_longer_than_one_file_of_their_bytes(autojump_clock):
    async with thin_world(KBIT, rtt_s=0.3) as world:
        await world.pair()
        files = {f"plate{number // 20}/{number}.png": FILE_BYTES for number in range(FILES)}
        folder, inbox = written(Path(world.folder(), "scans"), files), Path(world.folder())
        whole = written(folder.parent, {"whole": FILES * FILE_BYTES}) / "whole"
        async with world.near.receive_files(inbox, free_bytes_min=0):
            await world.meet()
            times_s = []
            for path in (whole, folder, folder):
                began_s = trio.current_time()
                await world.far.send_file(world.near_id, path)
                times_s.append(trio.current_time() - began_s)
        print(times_s)
        assert content_of(inbox / "scans") == content_of(folder)
        assert times_s[1] < 1.1 * times_s[0] and times_s[2] < 3


@pytest.mark.parametrize("is_alone", [False, True])
async def test_a_changed_file_takes_the_time_of_its_changes(autojump_clock, is_alone):
    async with thin_world(32, rtt_s=0.6) as world:
        await world.pair()
        folder, inbox = written(Path(world.folder(), "data"), {"table": 500_000}), Path(world.folder())
        source = folder / "table" if is_alone else folder
        async with world.near.receive_files(inbox, free_bytes_min=0, overwrite=True):
            await world.meet()
            await world.far.send_file(world.near_id, source)
            written(folder, {"table": b"a new row" + (folder / "table").read_bytes()})
            began_s = trio.current_time()
            await world.far.send_file(world.near_id, source)
            assert trio.current_time() - began_s < 10  # the whole file takes over two minutes
        assert (inbox / "table" if is_alone else inbox / "data/table").read_bytes() == (folder / "table").read_bytes()
