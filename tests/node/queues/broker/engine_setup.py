"""What `test_engine.py` shares with other tests."""

from collections.abc import Callable

from dep2p.protocols.queues.message import NewMessage
from dep2p.protocols.queues.records import StoreBatch
from dep2p.storage.memory import MemoryStore


class PersistentMemoryStore(MemoryStore):
    """Outlives the engines that open it, as a server does. ``trouble`` is called before each commit."""

    def __init__(self) -> None:
        super().__init__()
        self.trouble: Callable[[StoreBatch], None] = lambda _batch: None

    def commit(self, batch: StoreBatch) -> None:
        self.trouble(batch)
        super().commit(batch)


def messages(*bodies: bytes, delay_s: float = 0.0) -> list[NewMessage]:
    return [NewMessage(body, delay_s=delay_s) for body in bodies]
