"""The effects of one call. Grafts and prunes for one peer become one RPC, as do reports; the rest is in order."""

from dep2p.gossipsub.effects import Effect, Lane, Send
from dep2p.gossipsub.rpc import Prune, ReaderReport, Rpc
from dep2p.gossipsub.state.control_pace import ControlPace
from dep2p.gossipsub.tracing.libp2p_events import SendRpc
from dep2p.types import PeerId


class EffectBuffer:
    """Collects effects until `take`. Hot paths append to `effects` themselves."""

    __slots__ = ("_paces", "effects", "grafts", "pacing", "prunes", "reports", "tracing")

    def __init__(self, *, tracing: bool) -> None:
        self.effects: list[Effect] = []
        self.tracing: bool = tracing
        """Whether to trace each RPC."""
        self.grafts: dict[PeerId, list[str]] = {}
        self.prunes: dict[PeerId, list[Prune]] = {}
        self.reports: dict[PeerId, list[ReaderReport]] = {}
        self._paces: dict[PeerId, ControlPace] = {}
        self.pacing: dict[PeerId, ControlPace] = {}
        """The paces that need `refill_paces`."""

    def start_pace(self, peer: PeerId, topics_per_peer_max: int) -> None:
        """Pace the subscriptions, grafts and prunes for a peer, until `end_pace`."""
        self._paces.setdefault(peer, ControlPace(topics_per_peer_max))

    def end_pace(self, peer: PeerId) -> None:
        """Drop what waits for a peer whose stream has ended. The next stream begins with all that holds then."""
        self._paces.pop(peer, None)
        self.pacing.pop(peer, None)

    def use_pace(self, peer: PeerId) -> ControlPace | None:
        """Return the pace of a peer that is about to be told something; None if it has none."""
        if (pace := self._paces.get(peer)) is not None:
            self.pacing[peer] = pace
        return pace

    def refill_paces(self, elapsed_s: float) -> None:
        """Send what has waited, as far as the peers take it by now."""
        for peer, pace in list(self.pacing.items()):
            if (rpc := pace.refill(elapsed_s)) is not None:
                self.send((peer,), rpc, Lane.CONTROL)
            if pace.is_rested:
                del self.pacing[peer]

    def send(self, peers: tuple[PeerId, ...], rpc: Rpc, lane: Lane) -> None:
        """Queue an RPC for some peers."""
        self.effects.append(Send(peers, rpc, lane))
        if self.tracing:
            self.effects.append(SendRpc(peers, rpc))

    def graft(self, peer: PeerId, topic: str) -> None:
        """Tell a peer at the end of this call that it is in our mesh."""
        self.grafts.setdefault(peer, []).append(topic)

    def prune(self, peer: PeerId, prune: Prune, *, is_known: bool = True) -> None:
        """Tell a peer at the end of this call that it is not in our mesh.

        ``is_known``: the peer is subscribed. Its topics come first, since js-libp2p reads no further than the first
        topic that it has not joined.
        """
        prunes = self.prunes.setdefault(peer, [])
        if is_known:
            prunes.insert(0, prune)
        else:
            prunes.append(prune)

    def take(self) -> list[Effect]:
        """Return everything collected since the last call."""
        if self.grafts or self.prunes or self.reports:
            self._flush()
        effects = self.effects
        self.effects = []
        return effects

    def _flush(self) -> None:
        for peer, reports in self.reports.items():
            self.send((peer,), Rpc(reports=tuple(reports)), Lane.CONTROL)
        self.reports = {}
        grafts, prunes = self.grafts, self.prunes
        self.grafts, self.prunes = {}, {}
        for peer in grafts | prunes:
            rpc = Rpc(graft=tuple(grafts.get(peer, ())), prune=tuple(prunes.get(peer, ())))
            pace = self.use_pace(peer)
            if (due := rpc if pace is None else pace.change_meshes(rpc.graft, rpc.prune)) is not None:
                self.send((peer,), due, Lane.CONTROL)
