"""The client's calls about blocked peers."""

from urllib.parse import quote

from dep2p.base.arguments import checks_arguments
from dep2p.client.transport import Transport
from dep2p.control.rights import (
    BlockedPeer,
    BlockedPeers,
    BlockPeer,
    PeerUnblocked,
)


@checks_arguments
class ClientBlockList:
    """The peers that the daemon's node blocks: ``client.blocks``. See :class:`dep2p.BlockList`."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport

    async def add(self, peer: str, *, reason: str = "") -> BlockedPeer:
        """Block a peer and close its connections now. Raises ControlError D1005 or D4004, and StoreError."""
        return await self._transport.ask("POST", "/v1/blocks", BlockedPeer, BlockPeer(peer=peer, reason=reason))

    async def remove(self, peer: str) -> bool:
        """Let a peer connect again. Returns False if it was not blocked. Raises StoreError."""
        return (await self._transport.ask("DELETE", f"/v1/blocks/{quote(peer, safe='')}", PeerUnblocked)).was_blocked

    async def listing(self) -> list[BlockedPeer]:
        """List the blocked peers, in the order in which they were blocked."""
        return list((await self._transport.ask("GET", "/v1/blocks", BlockedPeers)).peers)
