"""What a handler is registered for, and which earlier handlers of its program it replaces. Pure."""

from typing import NamedTuple

from dep2p.base.handler_path import HandlerKind
from dep2p.topic_types import CatchUp


def durable_name(catch_up: CatchUp | None) -> str | None:
    """Return the durable name of a subscription, if it has one."""
    return None if catch_up is None else catch_up.durable or None


class HandlerName(NamedTuple):
    """The messages that one handler takes. A ``realm`` of None stands for any realm."""

    kind: HandlerKind
    name: str
    realm: str | None
    public: bool = False
    durable: str | None = None

    def shares_realm_with(self, other: "HandlerName") -> bool:
        """Whether some realm has both handlers."""
        return self.realm is None or other.realm is None or self.realm == other.realm

    def replaces(self, earlier: "HandlerName", *, is_asked: bool) -> bool:
        """Whether this handler takes the place of an earlier one. ``is_asked`` is the decorator's ``replace``.

        A durable name has one reader, so its handler is replaced even if the program did not ask for that. The realms
        must then be equal: a handler that names none may read another realm, which was the only one when it began.
        """
        if not is_asked:
            return bool(self.durable) and self == earlier
        return self._replace(realm=earlier.realm) == earlier and self.shares_realm_with(earlier)


class HandlerIndex[T]:
    """A program's handlers by their name or topic, so that a new handler need not be compared with all others."""

    def __init__(self) -> None:
        self._by_name: dict[str, dict[T, None]] = {}

    def add(self, name: HandlerName, handler: T) -> None:
        """Add a handler after the earlier ones of its name."""
        self._by_name.setdefault(name.name, {})[handler] = None

    def discard(self, name: HandlerName, handler: T) -> None:
        """Remove a handler, if it is still there."""
        namesakes = self._by_name.get(name.name, {})
        namesakes.pop(handler, None)
        if not namesakes:
            self._by_name.pop(name.name, None)

    def namesakes(self, name: HandlerName) -> list[T]:
        """Return the handlers with the same name or topic, of any kind and realm."""
        return list(self._by_name.get(name.name, ()))

    def all(self) -> list[T]:
        """Return a snapshot of all handlers."""
        return [handler for namesakes in self._by_name.values() for handler in namesakes]
