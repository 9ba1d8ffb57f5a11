"""All that a router knows about the subscriptions of other members, in a form that can be stored. Pure."""

from collections.abc import Callable, Collection, Iterable

from dep2p.gossipsub.state.router_state import RouterState
from dep2p.types import PeerId


class RealmInterest:
    """The subscribers that are present, as neighbours or in the reports of hubs, and those that are absent."""

    def __init__(self, core: RouterState) -> None:
        self._core = core
        self.on_change: Callable[[], None] = lambda: None
        """The shell calls it when a subscription may have begun or ended."""
        self.peer_up: Callable[[PeerId, float], None] = core.absent.peer_up
        self.left_again: Callable[[PeerId, float], None] = core.absent.left_again
        self.next_end_s: Callable[[], float] = core.absent.next_end_s
        self.expire: Callable[[float], None] = core.absent.expire

    def follow_absent(self, on_change: Callable[[PeerId], None]) -> None:
        """Call ``on_change`` with each peer whose subscriptions as an absent one begin, change or end."""
        self._core.absent.on_change = on_change

    def subscribers_of(self, name: str) -> Collection[PeerId]:
        """Return the known subscribers of exactly this topic or pattern."""
        known = self._core.topics.get(name)
        return () if known is None else dict.fromkeys(known.readers())

    def hubs(self) -> Collection[PeerId]:
        """Return the neighbours that are hubs."""
        return self._core.hubs

    def has_greeted(self, peer: PeerId) -> bool:
        """Whether this node has a neighbour's greeting, and has sent its own."""
        state = self._core.peers.get(peer)
        return state is not None and state.writable and state.role is not None

    def is_told(self, peer: PeerId) -> bool:
        """Whether a neighbour relies on news of subscriptions. A leaf without watches asks before it publishes."""
        state = self._core.peers.get(peer)
        return state is None or not (self._core.is_hub and state.is_leaf) or bool(state.watches)

    def absent_subscribers(self, topic: str, now: float) -> list[PeerId]:
        """Return the peers that subscribed to a topic until they disconnected, a short time ago."""
        return self._core.absent.of(topic, now)

    def neighbour_towards(self, peer: PeerId) -> PeerId | None:
        """Return the first hop of the shortest way to a subscriber, which may be that subscriber."""
        if peer in self._core.peers:
            return peer
        ways = ((hops, hub) for topic in self._core.topics.values() for hub, hops in topic.hops_to(peer).items())
        return min(ways, default=(0, None))[1]

    def restore(self, peer: PeerId, names: Iterable[str], since_s: float) -> None:
        """Expect a subscriber of an earlier run."""
        topics = self._core.topics
        missing = [name for name in names if name not in topics or not topics[name].ways_to(peer)]
        self._core.absent.peer_down(peer, missing, since_s)

    def expect_own(self, is_expected: Callable[[str], bool]) -> None:
        """Have a hub name itself as an absent subscriber of the topics whose readers have yet to start."""
        self._core.expects_reader = is_expected

    def keep_own(self) -> None:
        """Withdraw no more subscriptions, because this node stops. Publishers would skip it until it disconnects."""
        self._core.is_stopping = True

    def present_and(self, others: Iterable[PeerId]) -> dict[PeerId, tuple[list[str], float | None]]:
        """Return the subscribers that are present, and those among ``others`` that are absent.

        Each has its topics and patterns, and the time since which it is absent; None if it is present.
        """
        present: dict[PeerId, set[str]] = {}
        for name, topic in self._core.topics.items():
            for peer in topic.readers():
                present.setdefault(peer, set()).add(name)
        found: dict[PeerId, tuple[list[str], float | None]] = {}
        for peer in (*others, *present):
            if (absent := self._core.absent.get(peer)) is None:
                continue
            names, since_s = absent
            if peer in present:
                present[peer].update(names)
            else:
                found[peer] = sorted(names), since_s
        return found | {peer: (sorted(names), None) for peer, names in present.items()}
