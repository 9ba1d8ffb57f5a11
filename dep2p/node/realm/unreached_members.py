"""The members that hubs report as up, but that this node has failed to connect to for lack of a relay."""

from collections.abc import Generator
from contextlib import contextmanager
from typing import Final

import trio
from cachetools import FIFOCache

from dep2p.errors import PeerNotFoundError
from dep2p.protocols.realm.member_table import MemberTable
from dep2p.types import PeerId

_HANGING_S: Final = 3.0
"""A dial that its caller gives up after this long has failed: a firewall lets it outlast most requests."""
_REPORTED_S: Final = 300.0
_MEMBERS_MAX: Final = 1_024
_NAMED_MAX: Final = 3


class UnreachedMembers:
    """Remembers failed dials for ``dep2p check``. Hubs carry presence and topics, so nothing else shows them."""

    def __init__(self, table: MemberTable) -> None:
        self._table = table
        self._failed_at: FIFOCache[PeerId, float] = FIFOCache(_MEMBERS_MAX)

    @contextmanager
    def dialing(self, peer: PeerId) -> Generator[None]:
        """Note it if the dial in this block fails."""
        began_at = trio.current_time()
        try:
            yield
        except (PeerNotFoundError, trio.Cancelled) as error:
            now = trio.current_time()
            if (isinstance(error, PeerNotFoundError) or now - began_at >= _HANGING_S) and self._lacks_relay(peer):
                self._failed_at[peer] = now
            raise

    def forget(self, peer: PeerId) -> None:
        """Drop the failure of a member that has connected, or has gone down."""
        self._failed_at.pop(peer, None)

    def problems(self) -> list[str]:
        """Return a sentence if such a dial has failed lately."""
        since = trio.current_time() - _REPORTED_S
        peers = [peer for peer, at in self._failed_at.items() if at > since and self._lacks_relay(peer)]
        if not peers:
            return []
        more = f" and {len(peers) - _NAMED_MAX} more" if len(peers) > _NAMED_MAX else ""
        text = (
            "requests and reliable messages do not reach members that are up, but cannot be dialed and have no relay: "
            f'{", ".join(peers[:_NAMED_MAX])}{more}. In a private network, set relay = "server" in [node] on the hubs, '
            'and relay = "client" on such members unless they are leaves'
        )
        return [text]

    def _lacks_relay(self, peer: PeerId) -> bool:
        has_relay = any("/p2p-circuit" in addr for addr in self._table.dialable_addrs(peer))
        return self._table.overlay.counts_as_up(peer) and not has_relay
