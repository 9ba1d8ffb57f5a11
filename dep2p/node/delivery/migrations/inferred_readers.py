"""Keeps the subscribers that release 0.5.0 has stored as readers, until their members declare their own readers."""

from contextlib import suppress

from dep2p.node.delivery.readers.known import KnownReaders
from dep2p.node.delivery.readers.links import ReaderLinks
from dep2p.node.delivery.readers.seen_subscribers import SeenSubscriber, SeenSubscribers
from dep2p.node.history.capture.service import Captures
from dep2p.node.pubsub.hubs import PubSubHubs
from dep2p.protocols.delivery.readers.rows import ROWS_MAX, ReaderKind, ReaderRow
from dep2p.types import PeerId


class InferredReaders:
    """Derives members' readers from the subscribers that release 0.5.0 stored, and lists them without a signature.

    Call `restore` after the components that are passed to the constructor have been restored.
    """

    def __init__(
        self, known: KnownReaders, links: ReaderLinks, seen: SeenSubscribers, captures: Captures, hubs: PubSubHubs
    ) -> None:
        self._known = known
        self._links = links
        self._seen = seen
        self._captures = captures
        self._hubs = hubs
        self._is_after_upgrade = False
        self._is_loaded = False

    def restore(self) -> None:
        """Detect the first start after the upgrade, at which no tables of declared readers are stored."""
        self._is_after_upgrade = not (self._links.scope or self._known.directory.members)

    def on_loaded(self) -> None:
        """After an upgrade, infer readers from the stored subscribers and captures, even on an offline leaf.

        Call it once the members are loaded.
        """
        self._is_loaded = True
        if self._is_after_upgrade:
            self._is_after_upgrade = False
            self._infer(list(dict.fromkeys([*self._seen.stored, *self._captures.announced()])))

    def review(self) -> None:
        """Remove the readers derived from release 0.5.0's data once pub/sub no longer knows their subscriptions.

        No signed table would replace them, because a member without readers declares none. A leaf leaves this to its
        hub.
        """
        if self._is_loaded and not self._hubs.is_leaf and (unsigned := list(self._known.directory.unsigned)):
            self._infer(unsigned)

    def _infer(self, members: list[PeerId]) -> None:
        captures, sites = self._captures.announced(), set(self._seen.sites)
        for peer in members:
            if peer == self._known.own or self._known.directory.get(peer).table.signature:
                continue
            seen = self._seen.stored.get(peer, SeenSubscriber([], False))
            kinds = [ReaderKind.UNDECLARED, ReaderKind.SESSIONS] if peer in sites else [ReaderKind.UNDECLARED]
            rows: list[ReaderRow] = []
            with suppress(ValueError):  # a malformed pattern in a record matches nothing
                for each in captures.get(peer, ()):
                    kind = ReaderKind.LAST_VALUES if each.is_last_only else ReaderKind.CAPTURE
                    rows.append(ReaderRow(each.pattern, kind))
            rows += [ReaderRow(name, kind) for kind in kinds for name in seen.names]
            is_up = not seen.left_at_s if self._hubs.is_leaf else self._known.is_up(peer)
            self._known.take_inferred(peer, tuple(rows[:ROWS_MAX]), None if is_up else self._seen.away_s(seen))
