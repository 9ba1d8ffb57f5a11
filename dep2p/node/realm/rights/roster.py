"""The names and the standing of members, over all realms of a node."""

from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager

import trio

from dep2p.base.text.member_names import is_member_name
from dep2p.calls.credentials import RealmChoice
from dep2p.errors import AccessDeniedError, NotInRealmError, PeerNotFoundError
from dep2p.node.realm.ledger.service import NEED_TIMEOUT_S
from dep2p.node.realm.ledger.standing import LedgerStanding
from dep2p.types import PeerId


class NodeRoster:
    """The members that the ledgers of a node's realms list: ``node.roster.resolve("laptop")``."""

    def __init__(self) -> None:
        self._realms: Callable[[RealmChoice], Sequence[LedgerStanding]] = lambda _: ()
        self._listeners: dict[object, Callable[[], None]] = {}
        self._asking = trio.StrictFIFOLock()
        """Keeps the order of messages that wait for a name."""

    def follow(self, realms: Callable[[RealmChoice], Sequence[LedgerStanding]]) -> None:
        """For the node: ``realms`` returns the chosen realm, or all for None."""
        self._realms = realms

    def resolve(self, peer: str, realm: RealmChoice = None) -> PeerId:
        """Return the peer id for a member's name, in one realm or in any; any other text stays as it is.

        A leaf knows only the names that it has used: see `find`.
        Raises PeerNotFoundError for a name of no member or of several, NotInRealmError.
        """
        if not is_member_name(peer):
            return PeerId(peer)
        realms = [each for each in self._realms(realm) if each.has_ledger]
        found = list({named: None for each in realms if (named := each.peer_named(peer))})
        if len(found) > 1:
            raise PeerNotFoundError(f"{peer!r} names {' and '.join(found)} in different realms: give the peer id")
        if not found and not all(each.admission.knows(peer) for each in realms):
            for each in realms:
                each.admission.want([peer])
            raise PeerNotFoundError(
                f"this node is a leaf, and no hub has told it yet who has the name {peer!r}: try again, or give the "
                "peer id"
            )
        if not found and any(each.has_removed_name(peer) for each in realms):
            raise PeerNotFoundError(f"no member has the name {peer!r}: that member was removed from the realm")
        if realms and not found:
            raise PeerNotFoundError(
                f"no member has the name {peer!r}: `dep2p realm ledger` lists the names, and "
                "`dep2p realm admit PEER --name NAME` gives one"
            )
        return found[0] if found else PeerId(peer)

    def must_ask(self, peer: str, realm: RealmChoice = None) -> bool:
        """Whether `find` would wait."""
        if not is_member_name(peer):
            return False
        return self._asking.locked() or not all(each.admission.knows(peer) for each in self._realms(realm))

    async def find(self, peer: str, realm: RealmChoice = None) -> PeerId:
        """Do as `resolve`. A leaf first asks its hub about a name that is new to it, for 5 s at most."""
        if self.must_ask(peer, realm):
            with trio.move_on_after(NEED_TIMEOUT_S):
                async with self._asking:
                    for each in self._realms(realm):
                        await each.admission.need([peer])
        return self.resolve(peer, realm)

    def opening[T](
        self, peer: str, realm: RealmChoice, open_to: Callable[[PeerId], AbstractAsyncContextManager[T]]
    ) -> AbstractAsyncContextManager[T]:
        """For the node: return ``open_to`` for the peer, which a leaf may find only when the block is entered."""

        @asynccontextmanager
        async def when_found() -> AsyncGenerator[T]:
            async with open_to(await self.find(peer, realm)) as opened:
                yield opened

        return when_found() if self.must_ask(peer, realm) else open_to(self.resolve(peer, realm))

    def calling[T](self, peer: str, realm: RealmChoice, call: Callable[[PeerId], Awaitable[T]]) -> Awaitable[T]:
        """For the node: return ``call`` for the peer, which a leaf may find only when the result is awaited."""

        async def when_found() -> T:
            return await call(await self.find(peer, realm))

        return when_found() if self.must_ask(peer, realm) else call(self.resolve(peer, realm))

    def resolve_all(self, peers: Sequence[str], realm: RealmChoice = None) -> list[PeerId]:
        """Do as `resolve` with each of the peers."""
        return [self.resolve(peer, realm) for peer in peers]

    def name_of(self, peer: PeerId) -> str:
        """For the daemon: return a member's name in the first ledger that has one, or ""."""
        return next((name for each in self._realms(None) if (name := each.name_of(peer))), "")

    def is_member(self, peer: PeerId) -> bool:
        """Whether the peer has a valid certificate in some realm, and no realm has removed it."""
        realms = [each for each in self._realms(None) if each.has_ledger]
        return any(each.role_of(peer) for each in realms) and not any(each.is_removed(peer) for each in realms)

    def subscribe(self, on_change: Callable[[], None]) -> Callable[[], None]:
        """Call ``on_change`` in the step in which a ledger or the realms change. Returns a function that ends it."""
        key = object()
        self._listeners[key] = on_change
        return lambda: self._listeners.pop(key, None) and None

    def watch_serving(
        self, realm: RealmChoice, service: str | None, on_denied: Callable[[AccessDeniedError], None]
    ) -> Callable[[], None]:
        """Call ``on_denied`` when members stop sending to a handler, in its realm or, for None, in every realm.

        That is when this node is removed, or loses the right to serve ``service``. A certificate that has only expired
        comes back with the next renewal. Returns a function that ends the watch. Raises AccessDeniedError when this
        node is removed already.
        """
        if denial := self._serving_denial(realm, None):
            raise denial
        was_denied = self._serving_denial(realm, service) is not None

        def look() -> None:
            nonlocal was_denied
            # A service that never had the right still answers the requests that name this node.
            denial = self._serving_denial(realm, None if was_denied else service)
            was_denied = self._serving_denial(realm, service) is not None
            if denial is not None:
                on_denied(denial)

        return self.subscribe(look)

    def _serving_denial(self, realm: RealmChoice, service: str | None) -> AccessDeniedError | None:
        try:
            denials = [each.serving_denial(service) for each in self._realms(realm)]
        except NotInRealmError:  # the handler goes on if the node joins that realm again
            return None
        return AccessDeniedError(denials[0]) if denials and all(denials) else None

    def changed(self) -> None:
        """For the node: call the subscribers."""
        for on_change in list(self._listeners.values()):
            on_change()
