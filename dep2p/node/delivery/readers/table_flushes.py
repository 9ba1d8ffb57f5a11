"""The half of a flush that runs on the links of tables of readers. `dep2p.node.pubsub.flushes` has the other half.

Without it, a publisher could hold an older table, which says that nobody reads the topic. A daemon declares that for a
minute after a subscriber has ended, so the next run of a script would miss reliable publishes, with good receipts.
"""

from typing import Final

import trio

from dep2p.node.delivery.readers.discovery import ReaderDiscovery
from dep2p.node.delivery.readers.links import ReaderLinks
from dep2p.node.pubsub.service import PubSub
from dep2p.node.realm.topology import Topology
from dep2p.protocols.delivery.readers.exchange import HubExchange, ReadersExchange
from dep2p.types import PeerId

_LOOK_S: Final = 0.05


class TableFlushes:
    """Implements `FlushedTables`."""

    def __init__(self, links: ReaderLinks, discovery: ReaderDiscovery, pubsub: PubSub, topology: Topology) -> None:
        self._links = links
        self._discovery = discovery
        self._pubsub = pubsub
        self._topology = topology

    async def first_contact(self) -> None:
        """Wait while a starting node dials its first neighbour."""
        while self._discovery.is_starting and self._topology.expects_informant() and not self._pubsub.peers():
            if not self._discovery.is_answer_expected():
                return
            await self._until_changed()

    def is_asking(self, leaf: PeerId) -> bool:
        """Whether a leaf has asked this hub for the readers of any topic."""
        exchange = self._links.exchange_with(leaf)
        return isinstance(exchange, HubExchange) and bool(exchange.scope)

    async def flush(self, peer: PeerId) -> None:
        """Wait until this node and a neighbour have each other's current tables, if they exchange any."""
        asked: ReadersExchange | None = None
        number = 0
        while self._links.is_linked(peer):
            exchange = self._links.exchange_with(peer)
            if exchange is not None and exchange is not asked:  # a new link starts over
                self._links.declare_own()
                asked, number = exchange, exchange.flush()
                self._links.wake(peer)
            elif exchange is not None and exchange.flushed >= number:
                return
            await self._until_changed()

    async def _until_changed(self) -> None:
        with trio.move_on_after(_LOOK_S):  # a dial, or the opening of a link, fails without an event
            await self._links.progress.wait()
