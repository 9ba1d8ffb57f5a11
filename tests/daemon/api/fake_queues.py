"""The queues of a node without a network: a real engine over a store in memory, for tests of the control API."""

from dep2p.errors import PeerNotFoundError
from dep2p.node.queues.access import Access, Rights
from dep2p.node.queues.broker.engine import QueueEngine
from dep2p.node.queues.broker.ownership import StoreOwnership
from dep2p.node.queues.public.queues import Queues
from dep2p.node.queues.service.realm_queues import LocalQueues
from dep2p.storage.memory import MemoryStore
from dep2p.types import PeerId


class FakeOwnership(StoreOwnership):
    def hosted(self):
        return []


class FakeQueues:
    """Queues of this machine and of a realm. Whoever wants them to work runs `engine`."""

    def __init__(self) -> None:
        self.rights = Rights(Access(), "members")
        self.engine = QueueEngine(MemoryStore(), rights=self.rights)
        self.ownership = FakeOwnership(self.engine)

    def of(self) -> Queues:
        return LocalQueues(self.ownership, self.rights, "team")

    def select(self, realm: str | None, *peers: PeerId) -> Queues:
        if peers:
            raise PeerNotFoundError(f"no address of {' or '.join(peers)} is known")
        return LocalQueues(self.ownership, self.rights, realm or "")

    async def hosts(self, name=None, *, realm=None):
        return []

    def distributed_values(self, realm: str) -> dict[str, int]:
        return {"queues": len(realm)}
