"""What `test_bad_sectors.py` shares with other tests."""

import contextlib
import shutil
from random import Random

import pytest

from dep2p.protocols.queues.records import MessageRow, StoreBatch
from tests.storage.sqlite.blocks_setup import opened

SECTOR = 4_096
ROWS = [MessageRow(1, seq, bytes(29), Random(seq).randbytes(300)) for seq in range(1, 1_291)]


@pytest.fixture(scope="module")
def sound(tmp_path_factory):
    """The bytes of a file, and the pages that it cannot do without: the roots of its messages and small tables."""
    with contextlib.closing(opened(tmp_path_factory.mktemp("sound"))) as store:
        for at in range(0, len(ROWS), 10):
            store.commit(StoreBatch(appends=ROWS[at : at + 10]))
            store.history.seal(1, max(0, at // 100 - 1) * 100, "auto")
        store.history.save_index(1, dict.fromkeys(range(4), bytes(5_000)), True)
        with store.reading_rows() as db:
            query = "select rootpage from sqlite_master where name not in ('block_topics', 'index_pages', 'reserve')"
            vital = {1, *(page for (page,) in db.execute(query) if page)}
    return store.path.read_bytes(), vital


def damaged_files(sound, folder, fill, count):
    whole, vital = sound
    sectors = [at for at in range(0, len(whole), SECTOR) if at // 8_192 + 1 not in vital]
    for at in Random(1).sample(sectors, min(count, len(sectors))):
        shutil.rmtree(folder)
        folder.mkdir()
        bad = bytes(SECTOR) if fill == "zeros" else Random(at).randbytes(SECTOR)
        (folder / "q").write_bytes(whole[:at] + bad + whole[at + SECTOR :])
        yield at
