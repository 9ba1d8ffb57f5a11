"""Keeps a client's messages in one order between sites, whatever their QoS.

Gossip is faster than the log. So while a reachable member still lacks a client's message, or any will, the client's
messages of QoS 0 follow through the log.
"""

from collections.abc import Callable
from typing import Final

from dep2p.delivery.entry import LogEntry
from dep2p.delivery.sender import PeerSender
from dep2p.types import PeerId

_CLIENTS_MIN: Final = 1_024


class ClientOrder:
    """The last number of each client in each lane. The client of wills is the empty string."""

    def __init__(self, own: PeerId, is_reachable: Callable[[PeerId], bool]) -> None:
        self._own = own
        self._is_reachable = is_reachable
        self._last: dict[str, dict[PeerSender, int]] = {}
        self._prune_at = _CLIENTS_MIN

    def note(self, client: str, entry: LogEntry) -> None:
        """Note a message that was appended."""
        if len(self._last) >= self._prune_at:
            for each in list(self._last):
                self._waiting_lanes(each)
            self._prune_at = 2 * len(self._last) + _CLIENTS_MIN
        for lane, receipt in entry.kept:
            if lane.peer != self._own:
                self._last.setdefault(client, {})[lane] = receipt.number

    def must_follow(self, client: str) -> bool:
        """Whether a message in gossip could overtake an earlier one."""
        lanes = [*self._waiting_lanes(client), *self._waiting_lanes("")] if self._last else ()
        return any(self._is_reachable(lane.peer) for lane in lanes)

    def _waiting_lanes(self, client: str) -> dict[PeerSender, int]:
        if waiting := {
            lane: number for lane, number in self._last.pop(client, {}).items() if lane.core.settled < number
        }:
            self._last[client] = waiting
        return waiting
