"""The roles of this node and its neighbours: hub, leaf, or neither.

A greeting names the sender's role, and replaces all reports and watches that it has sent before. A node therefore
greets again after anything that may have lost some: a new stream, a full queue, or a change of either role.
"""

from typing import Final

from dep2p.gossipsub.effects import HoldPeer, Lane
from dep2p.gossipsub.hubs.distant import Distant
from dep2p.gossipsub.hubs.meshes import forget_meshes, take_meshes
from dep2p.gossipsub.hubs.reports import HubReports
from dep2p.gossipsub.rpc import ReaderReport, ReaderState, RouterRole, Rpc, Watch
from dep2p.gossipsub.state.router_state import PeerState, RouterState
from dep2p.gossipsub.subscriptions import Subscriptions

_GREETING_ITEMS: Final = 64
"""What a greeting counts against its sender's rate, since it may be answered with a snapshot."""


class Roles:
    """Sends and takes greetings, and hands on what comes with them."""

    __slots__ = ("_core", "_distant", "_reports", "subscriptions")

    def __init__(self, core: RouterState, subscriptions: Subscriptions, reports: HubReports, distant: Distant) -> None:
        self._core = core
        self.subscriptions: Subscriptions = subscriptions
        self._reports = reports
        self._distant = distant

    def set_hub(self, is_hub: bool, now: float) -> None:
        """Begin or cease to be a hub, or report everything again."""
        core = self._core
        core.is_hub = is_hub and not core.is_leaf
        self._reports.resample()
        for state in core.peers.values():
            if not is_hub:
                self._reports.end_watches(state)
            if state.tells_role:
                self.greet(state, now)

    def greet(self, state: PeerState, now: float) -> None:
        """Tell a neighbour this node's role, its reports or watches, and its subscriptions."""
        core = self._core
        if not state.writable:
            return
        if state.tells_role:
            role = RouterRole.HUB if core.is_hub else RouterRole.LEAF if core.is_leaf else RouterRole.MEMBER
            watches = tuple([Watch(*each) for each in self._distant.watches.items()]) if state.is_hub else ()
            self._distant.start_over(state, now)
            core.out.reports.pop(state.peer, None)
            state.told_meshes.clear()
            if core.is_hub:
                forget_meshes(state)
            greeting = Rpc(role=role, reports=self._reports.snapshot(state, now), watches=watches)
            greeting.is_graylisted = state.is_graylisted or None
            core.out.send((state.peer,), greeting, Lane.CONTROL)
        self.subscriptions.hello(state)

    def on_writable(self, state: PeerState, now: float) -> None:
        """Send the publishes that wait for subscribers that a hub reported before our stream to it was open."""
        self._distant.on_reports(state, [ReaderReport(name, ()) for name in state.reported], now)

    def receive(self, state: PeerState, rpc: Rpc, now: float) -> None:
        """Take the role, reports and watches of an RPC."""
        if not state.tells_role:
            return
        # The end of a watch was paid for at its beginning.
        asked = len(rpc.watches) - len({each.topic for each in rpc.watches if not each.extent} & state.watches.keys())
        if excess := state.questions.take(asked + _GREETING_ITEMS * (rpc.role is not None or bool(rpc.paused)), now):
            self._core.out.effects.append(HoldPeer(state.peer, excess.hold_s))
        if rpc.role is not None:
            self._on_greeting(state, rpc.role, now)
        if rpc.is_graylisted and not state.has_graylisted_us:
            self._core.count("drop: graylisted by a member")
        if rpc.role is not None or rpc.is_graylisted is not None:
            state.has_graylisted_us = bool(rpc.is_graylisted)
        if state.role is RouterRole.MEMBER:
            take_meshes(state, rpc.reports)
        self._distant.on_reports(state, rpc.reports, now)
        self._reports.on_watches(state, rpc.watches, now)

    def _on_greeting(self, state: PeerState, role: RouterRole, now: float) -> None:
        core, is_new = self._core, role is not state.role
        self.forget(state, now)
        state.told_meshes.clear()
        state.role, state.is_hub, state.is_leaf = role, role is RouterRole.HUB, role is RouterRole.LEAF
        state.is_gossip = not (core.is_leaf or state.is_leaf)
        if state.is_hub:
            core.hubs[state.peer] = state
        if not state.is_leaf:
            core.full_members[state.peer] = state
        is_my_hub = core.is_leaf and state.is_hub
        if is_my_hub:  # its own subscriptions come as reports from now on
            self.subscriptions.forget(state)
        if is_new and (core.is_hub or is_my_hub):
            self.greet(state, now)

    def forget(self, state: PeerState, now: float) -> None:
        """Forget the role of a neighbour, and all that it has reported or watched."""
        self._core.full_members.pop(state.peer, None)
        self._reports.end_watches(state)
        forget_meshes(state)
        self._distant.forget(state, now)
        self._core.hubs.pop(state.peer, None)

    def on_peer_down(self, state: PeerState, now: float) -> None:
        """End the subscriptions of a neighbour that is gone, and report it as absent."""
        self.forget(state, now)
        names = self._core.absent.peer_down(state.peer, state.topics, now)
        self.subscriptions.forget(state)
        for name in names:
            self._reports.changed(name, state.peer, ReaderState.ABSENT)
