"""Access to the queues of a realm: which peers may do which operations."""

from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Final, cast

from msgspec import UNSET, Struct, convert

from dep2p.base.arguments import plain_text
from dep2p.errors import QueueAccessError
from dep2p.protocols.queues.message import author_mark
from dep2p.protocols.queues.names import is_shard_of, queue_of_shard
from dep2p.protocols.queues.rights import RIGHT_KINDS, Right
from dep2p.protocols.rights.member_rights import MemberRights
from dep2p.protocols.rights.right_set import RightKind, denial_text
from dep2p.protocols.wire.cbor import decode_bounded, encode_canonical
from dep2p.types import PeerId, RealmId, parse_peer_id
lazy from dep2p.protocols.queues.admin import AccessChange, QueueAccess
lazy from dep2p.protocols.queues.queue import Queue
lazy from dep2p.protocols.rights.captured_topics import capture_denial

_PREFIX: Final = "access/"
_PEERS_MAX: Final = 1_000

Who = str | tuple[PeerId, ...]
"""``members``, ``owner`` (this node alone), or peers besides this node."""


def rights_name(name: str, stored: "Queue | None") -> str:
    """Return the name that rights need for a queue of this node: for a shard, that of its distributed queue.

    A shard serves a range of keys or has been in a move. Before that, its name ends in the id of its maker.
    """
    if stored is not None and (stored.serves is not None or stored.move.number or is_shard_of(name, stored.made_by)):
        return queue_of_shard(name)
    return name


def require_certified(
    members: MemberRights, peer: PeerId, name: str, right: Right, stored: "Queue | None", access: "Access"
) -> None:
    """Raises QueueAccessError unless the certificates let the member do that, and this node host the queue.

    ``stored`` and ``access`` are those of the queue; ``stored`` is None when there is none.
    """
    queue, distributed = rights_name(name, stored), queue_of_shard(name)
    if stored is not None and stored.options.capture:  # it is no shard, whatever its name
        _require_kinds(members, peer, name, right, is_shard=False)
        return _require_topics(members, peer, name, right, stored.options.capture)
    if queue != distributed and _may_mean_a_shard(members, peer, name, right, stored, access):
        with suppress(QueueAccessError):
            return _require_kinds(members, peer, distributed, right, is_shard=True)
    return _require_kinds(members, peer, queue, right, is_shard=queue != name)


def _require_topics(members: MemberRights, peer: PeerId, queue: str, right: Right, captured: str) -> None:
    rights = members.of(peer)
    if rights is not None and (denial := capture_denial(rights, peer, RIGHT_KINDS[right], queue, captured)):
        raise QueueAccessError(denial)


def _may_mean_a_shard(
    members: MemberRights, peer: PeerId, name: str, right: Right, stored: "Queue | None", access: "Access"
) -> bool:
    """Whether a request may be for a shard that is not there, or not complete."""
    if stored is None and (right is not Right.CREATE or is_shard_of(name, peer)):
        return True  # its controller makes it; others learn that it is not here
    # After a failover, a controller makes shards whose names have the id of the earlier one.
    is_listed = stored is None or (not isinstance(access.administer, str) and peer in access.administer)
    is_host = members.allows(peer, RightKind.QUEUE_HOST, queue_of_shard(name))
    return is_listed and is_host and right not in (Right.PUBLISH, Right.CONSUME)


def _require_kinds(members: MemberRights, peer: PeerId, queue: str, right: Right, *, is_shard: bool) -> None:
    if right is not Right.DESCRIBE:
        _require_host(members, members.own, queue)
    # A host of a distributed queue may be its controller, which works on the shards for others.
    kinds = (*RIGHT_KINDS[right], RightKind.QUEUE_HOST) if is_shard else RIGHT_KINDS[right]
    for kind in kinds:
        if members.allows(peer, kind, queue):
            return
    raise QueueAccessError(denial_text(peer, kinds[0], queue))


def require_host(members: MemberRights, broker: PeerId, name: str) -> None:
    """Raises QueueAccessError when another broker's certificate does not let it store the queue for others.

    Only that broker knows whether the queue is a shard, so the right for either name will do.
    """
    if members.lacks(broker, RightKind.QUEUE_HOST, name):
        _require_host(members, broker, queue_of_shard(name))


def _require_host(members: MemberRights, broker: PeerId, queue: str) -> None:
    if members.lacks(broker, RightKind.QUEUE_HOST, queue):
        raise QueueAccessError(denial_text(f"the broker {broker}", RightKind.QUEUE_HOST, queue))


class Access(Struct, frozen=True):
    """The peers that have each right on one queue."""

    publish: Who = "members"
    consume: Who = "members"
    administer: Who = "members"

    def as_reply(self) -> "QueueAccess":
        """The access as a reply has it."""
        return QueueAccess(publish=self.publish, consume=self.consume, administer=self.administer)

    def as_dict(self) -> dict[str, object]:
        """The access as plain values."""
        return {
            name: who if isinstance(who, str) else list(who)
            for name, who in (("publish", self.publish), ("consume", self.consume), ("administer", self.administer))
        }


def parse_access(change: "AccessChange", before: Access) -> Access:
    """The access ``before`` after the change. Raises ``ValueError``."""

    def who(value: object, default: Who) -> Who:
        return default if value is UNSET else parse_who(value)

    return Access(
        who(change.publish, before.publish),
        who(change.consume, before.consume),
        who(change.administer, before.administer),
    )


def parse_who(value: object) -> Who:
    """Parse a value of a right. Raises ``ValueError``."""
    if isinstance(value, str):
        if value in ("members", "owner"):
            return value
        value = [part.strip() for part in value.split(",")]
    if isinstance(value, list | tuple):
        peers = cast(list[object], value)
        if 1 <= len(peers) <= _PEERS_MAX and all(isinstance(peer, str) for peer in peers):
            return tuple(parse_peer_id(cast(str, peer)) for peer in peers)
    raise ValueError('access must be "members", "owner" or a list of 1 to 1,000 peer ids')


def _key_of(namespace: str, name: str) -> str:
    return f"{_PREFIX}{namespace}/{plain_text(name)}"


class Rights:
    """The access of every queue of this node's realms. Kept in the store's definitions beside the queues."""

    def __init__(self, default: Access, create: Who) -> None:
        self.default = default
        self.create = create
        """The peers that may make queues here."""
        self.removed_authors: dict[bytes, None] = {}
        """`author_mark` of each removed member of all realms. Engines hold this very object."""
        self._removed_by_realm: dict[str, list[PeerId]] = {}
        self._by_queue: dict[tuple[str, str], Access] = {}
        self.save: Callable[[str, object | None], None] = lambda _key, _value: None
        """Stores a changed definition with the next batch; the engine sets it."""

    def restore(self, definitions: Mapping[str, bytes]) -> None:
        """Replace all known rules by the stored ones. Raises ``ValueError``, ProtocolError for a damaged definition."""
        self._by_queue.clear()
        for key, raw in definitions.items():
            if key.startswith(_PREFIX):
                namespace, _, name = key[len(_PREFIX) :].partition("/")
                value = decode_bounded(raw, f"the definition {key}", depth_max=3, entries_max=_PEERS_MAX)
                try:
                    self._by_queue[namespace, name] = parse_access(convert(value, AccessChange), self.default)
                except ValueError as error:
                    raise ValueError(f"the store's definition {key[:120]!r} is damaged ({error})") from None

    def of(self, namespace: str, name: str) -> Access:
        """The access of a queue."""
        return self._by_queue.get((namespace, name), self.default)

    def set(self, namespace: str, name: str, access: Access) -> None:
        """Change the access of a queue."""
        self._by_queue[namespace, name] = access
        self.save(_key_of(namespace, name), access.as_dict())

    def plan(
        self, namespace: str, name: str, access: Access | None, definitions: dict[str, bytes | None]
    ) -> Callable[[], None]:
        """Write a queue's new access (None: no rules) into a batch's definitions; return the step that sets it."""
        definitions[_key_of(namespace, name)] = None if access is None else encode_canonical(access.as_dict())
        return partial(self.forget, namespace, name) if access is None else partial(self.set, namespace, name, access)

    def forget(self, namespace: str, name: str) -> None:
        """Forget the access of a deleted queue."""
        if self._by_queue.pop((namespace, name), None) is not None:
            self.save(_key_of(namespace, name), None)

    def set_removed(self, namespace: str, peers: list[PeerId]) -> None:
        """Replace the removed members of a realm: the authority can end a removal."""
        before, self._removed_by_realm[namespace] = self._removed_by_realm.get(namespace, []), peers
        if peers != before:
            for peer in before:
                self.removed_authors.pop(author_mark(namespace, peer), None)
            self.removed_authors.update({author_mark(namespace, peer): None for peer in peers})

    def forget_peers(self, namespace: str, is_removed: Callable[[PeerId], bool]) -> None:
        """Take removed members out of the lists of a realm's queues. A list without peers leaves the owner."""

        def kept(who: Who) -> Who:
            return who if isinstance(who, str) else tuple(peer for peer in who if not is_removed(peer)) or "owner"

        for (each_namespace, name), before in list(self._by_queue.items()):
            if each_namespace == namespace:
                after = Access(kept(before.publish), kept(before.consume), kept(before.administer))
                if after != before:
                    self.set(namespace, name, after)

    def require(self, realm_id: RealmId, name: str, peer: PeerId, right: Right) -> None:
        """Raises QueueAccessError unless the member may do that."""
        who = cast(Who, getattr(self.of(realm_id, name), right.value))
        if who != "members" and (isinstance(who, str) or peer not in who):
            raise QueueAccessError(f"the owner of the queue {name!r} does not let {peer} {right.value} there")

    def require_create(self, peer: PeerId) -> None:
        """Raises QueueAccessError unless the member may make queues here."""
        if self.create != "members" and (isinstance(self.create, str) or peer not in self.create):
            raise QueueAccessError(f"this node does not let {peer} create queues: ask its owner to create the queue")
