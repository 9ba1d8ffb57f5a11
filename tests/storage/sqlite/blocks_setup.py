"""What `test_blocks.py` shares with other tests."""

import pytest

from dep2p.storage.sqlite.store import SqliteStore


def opened(folder, losses=None):
    on_loss = (lambda loss: pytest.fail(loss.text)) if losses is None else losses.append
    store = SqliteStore(folder / "q", sync="never", reserve_bytes=0, on_loss=on_loss)
    store.open()
    store.history.watch(1)
    store.history.block_items = 100
    return store


def everything(store):
    return store.scan(1, 1, items_max=10**6, bytes_max=10**9)
