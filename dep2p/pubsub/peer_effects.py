"""The router's effects that carry no message: streams, dials, pauses and warnings."""

import logging
from typing import Final

from dep2p.base.loading.loggers import RenamedLogger
from dep2p.errors import (
    ProtocolError,
)
from dep2p.gossipsub.effects import (
    Dial,
    Disconnect,
    Effect,
    HoldPeer,
    MeshesInUse,
    OpenStream,
    PublishExpired,
    ResetStream,
)
from dep2p.gossipsub.reasons import MISUSES
from dep2p.gossipsub.rpc import PeerInfo
from dep2p.host.interface import Host
from dep2p.pubsub.hubs import PubSubHubs
from dep2p.pubsub.peer_links import PubSubLinks
from dep2p.types import parse_peer_id, peer_id_from_bytes

logger: logging.Logger = RenamedLogger("dep2p.pubsub", formerly="dep2p.io")

_NAMED_TTL_S: Final = 600.0


class PeerEffects:
    """Performs them for one network."""

    def __init__(self, host: Host, links: PubSubLinks, hubs: PubSubHubs) -> None:
        self._host = host
        self._links = links
        self._hubs = hubs

    def perform(self, effect: Effect) -> None:
        """Perform one effect."""
        match effect:
            case OpenStream(peer):
                self._links.open(peer)
            case ResetStream(peer, _):
                self._links.reset_inbound(peer)
            case HoldPeer(peer, seconds):
                self._links.counters["peers_held_control_rate"] += 1
                self._links.hold_for(peer, seconds)
            case Disconnect(peer, reason):
                self._links.counters[f"disconnect_hints_{reason.replace(' ', '_')}"] += 1
                logger.info("%s cannot be used for pub/sub: %s", peer, reason)
                if reason in MISUSES:
                    self._links.disconnect(peer)
                # While the connection lives the router tries on, with pauses of up to half a minute.
                self._links.open(peer)
            case PublishExpired(_, message):
                logger.warning("a publish to %r found no peer in time: dropped", message.topic)
            case MeshesInUse(names):
                self._hubs.on_busy(names)
            case Dial(peer, info):
                if peer is not None:
                    self._links.dial(peer)
                elif info is not None:
                    self._dial_named(info)
            case _:
                pass

    def _dial_named(self, info: PeerInfo) -> None:
        """Dial a peer that a trusted neighbour named when it pruned us, at the addresses that this node knows.

        The peer's signed record adds the addresses that it signed. Other addresses of a PRUNE are ignored.
        """
        try:
            peer = parse_peer_id(peer_id_from_bytes(info.peer))
        except ValueError:
            self._links.counters["px_peers_malformed"] += 1
            return
        if info.record:
            try:
                self._host.add_signed_record(peer, info.record, ttl_s=_NAMED_TTL_S)
                self._links.counters["px_records_taken"] += 1
            except ProtocolError as error:
                self._links.counters["px_records_refused"] += 1
                logger.debug("the record of %s that a neighbour passed on does not hold: %s", peer, error)
        self._links.counters["px_peers_dialed"] += 1
        self._links.dial(peer)
