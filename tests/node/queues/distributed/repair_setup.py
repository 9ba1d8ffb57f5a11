"""What `test_repair.py` shares with other tests."""

from dep2p.storage.memory import MemoryStore


def _backup(nodes, index):
    """A copy of a store without messages."""
    store = MemoryStore()
    store._definitions = nodes._stores[index].load()
    return store


async def _restore(nodes, index, store):
    await nodes.kill(index)
    nodes._stores[index] = store
    await nodes.restart(index)
