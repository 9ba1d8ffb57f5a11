"""How a call names its realm, without the cryptography that `Realm` itself imports."""

from abc import ABC, abstractmethod
from typing import Final

from dep2p.types import RealmId


class BaseRealm(ABC):
    """The part of a `Realm` that identifies it."""

    __slots__ = ()
    name: str

    @property
    @abstractmethod
    def realm_id(self) -> RealmId: ...


RealmChoice = BaseRealm | RealmId | str | None
"""A realm, its id, a unique prefix of its id, its name, or None for the only one joined."""


NO_REALM: Final = (
    "this node has not joined a realm: create or join one first, with `dep2p realm new NAME` or `dep2p realm join`, "
    "or in Python with join_realm(Realm.generate(name))"
)
