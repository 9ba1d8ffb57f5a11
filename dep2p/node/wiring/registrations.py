"""The handlers of a node, each for one realm or for all that it joins now or later."""

from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass

from dep2p.calls.handler_names import HandlerIndex, HandlerName
from dep2p.node.messaging.service import Messaging
from dep2p.node.wiring.joined_realm import Joined
from dep2p.types import RealmId

Register = Callable[[Messaging], Callable[[], None]]
"""Gives a handler to a realm's messaging, and returns a function that removes it."""


@dataclass(slots=True, eq=False)
class _Registration:
    realm_id: RealmId | None
    register: Register
    undo: dict[RealmId, Callable[[], None]]

    def apply(self, joined: Joined) -> None:
        realm_id = joined.realm.realm_id
        if self.realm_id in (None, realm_id):
            self.undo[realm_id] = self.register(joined.messaging)


@dataclass(slots=True, eq=False)
class _NamedHandler:
    name: HandlerName
    realm_id: RealmId | None
    register: Register
    unregister: Callable[[], None]


class Registrations:
    """Keeps the handlers in step with the realms."""

    def __init__(self) -> None:
        self._all: dict[_Registration, None] = {}
        self._named: HandlerIndex[_NamedHandler] = HandlerIndex()

    def add(self, only: RealmId | None, register: Register, realms: Iterable[Joined]) -> Callable[[], None]:
        """Register in each of the realms that applies, or in none; return a function that ends it."""
        registration = _Registration(only, register, {})

        def unregister() -> None:
            self._all.pop(registration, None)
            for undo in registration.undo.values():
                undo()
            registration.undo.clear()

        try:
            for joined in realms:
                registration.apply(joined)
        except BaseException:
            unregister()
            raise
        self._all[registration] = None
        return unregister

    def add_named(
        self, name: HandlerName, only: RealmId | None, register: Register, realms: Collection[Joined], *, replace: bool
    ) -> None:
        """Do as `add` for a handler that a later one can replace. If it is refused, the earlier handlers stay."""
        namesakes = [each for each in self._named.namesakes(name) if name.replaces(each.name, is_asked=True)]
        replaced = namesakes if replace else []
        for each in replaced:
            each.unregister()
        try:
            unregister = self.add(only, register, realms)
        except Exception as error:
            for each in replaced:
                each.unregister = self.add(each.realm_id, each.register, realms)
            if namesakes and not replace and type(error) is ValueError:
                raise ValueError(f"{error}; replace=True replaces the earlier handler") from None
            raise
        for each in replaced:
            self._named.discard(each.name, each)
        self._named.add(name, _NamedHandler(name, only, register, unregister))

    def joined(self, joined: Joined) -> None:
        """Give a new realm its handlers."""
        for registration in self._all:
            registration.apply(joined)

    def left(self, realm_id: RealmId) -> None:
        """Forget the handlers of a realm that has ended."""
        for registration in self._all:
            registration.undo.pop(realm_id, None)
