"""The one way by which the realm's retained messages, values and wills reach a site's sessions. Pure.

Invariant: after `ValueDoor.settle`, the last retained message that a session got on a topic is the site's stored value,
or a later one whose value is on its way. The only exception is a topic with a `ValueDebt`, which names the site whose
log must speak first. Whatever the door forgets can repeat a message, and never lose one.
"""

from collections.abc import Callable
from typing import Final, Protocol

from cachetools import FIFOCache
from msgspec import Struct
from msgspec.structs import replace

from dep2p.protocols.mqtt.packets import MqttMessage
from dep2p.protocols.mqtt.routing import RoutingTable, TopicRoute
from dep2p.types import PeerId

_REMEMBERED_MAX: Final = 65_536


class ValueVersion(Struct, frozen=True, order=True, gc=False):
    """Of a topic's retained messages, the one with the highest version wins."""

    stamp: int
    seqno: int
    author: bytes


class StampedMessage(Struct, frozen=True):
    """A retained message with its place among those of its topic."""

    message: MqttMessage
    version: ValueVersion
    site: PeerId | None = None
    """Its author, if an MQTT client has published it."""
    client: str = ""
    is_will: bool = False


class StoredValues(Protocol):
    """The site's copy of the realm's values."""

    def version_of(self, name: str) -> ValueVersion | None:
        """Return the version of a topic's value or removal."""
        ...

    def value_of(self, name: str) -> StampedMessage | None:
        """Return a topic's value or removal, if sessions may get it."""
        ...

    def site_with_sequel(self, name: str, loser: StampedMessage) -> PeerId | None:
        """Return the site whose log has yet to bring the value that beats a message, or to undo that value."""
        ...


class ValueDebt(Struct, eq=False):
    """The sessions of a route lack the stored value. Later subscribers got it when they subscribed."""

    route: TopicRoute
    awaited: PeerId | None
    version: ValueVersion | None = None
    """That of the awaited message. None if they have an unstamped one of that site, which may be the later one."""


class _Shown(Struct, frozen=True):
    """What the sessions got last on a topic."""

    version: ValueVersion | None
    payload_hash: int | None = None
    """Set for a message that may come again under another version, as a will does from each site that publishes it."""
    early_route: TopicRoute | None = None
    """While its value is not stored: who got it. Later subscribers have not."""

    def stands_for(self, value: StampedMessage) -> bool:
        if self.payload_hash is not None and self.payload_hash == hash(value.message.payload):
            return True
        return self.version == value.version or self.is_ahead_of(value.version)

    def is_ahead_of(self, version: ValueVersion) -> bool:
        return self.early_route is not None and self.version is not None and self.version > version


def _shown(stamped: StampedMessage, early_route: TopicRoute | None = None) -> _Shown:
    return _Shown(stamped.version, hash(stamped.message.payload) if stamped.is_will else None, early_route)


class ValueDoor:
    """Call `settle` after the other methods, before the sessions commit."""

    def __init__(
        self, table: RoutingTable, values: StoredValues, send: Callable[[TopicRoute, MqttMessage, float], None]
    ) -> None:
        self._table = table
        self._values = values
        self._send = send
        self._shown = FIFOCache[str, _Shown](_REMEMBERED_MAX)
        self._sent_as_value = FIFOCache[ValueVersion, bool](_REMEMBERED_MAX)
        """The values whose messages, should they still come, would be repeats."""
        self._due: dict[str, ValueDebt] = {}
        self.held: dict[str, ValueDebt] = {}
        """The debts that await a site."""

    def take_message(self, route: TopicRoute, stamped: StampedMessage, now: float) -> bool:
        """Deliver a message from a log or from gossip. Returns False if it is dropped, as overtaken QoS 0."""
        name, stored = route.name, self._values.version_of(route.name)
        if self._sent_as_value.pop(stamped.version, False) or not route.targets:
            return True
        if self._is_overtaken(name, stamped, stored):
            return False
        self._send(route, stamped.message, now)
        is_early = stored is None or stored < stamped.version
        self._shown[name] = _shown(stamped, route if is_early else None)
        held = self.held.get(name)
        if is_early or stored == stamped.version:
            self._cancel(name)
        elif held is not None and held.version is not None and held.version > stamped.version:
            held.route = route
        else:
            self._owe(ValueDebt(route, self._values.site_with_sequel(name, stamped), stored))
        return True

    def _is_overtaken(self, name: str, stamped: StampedMessage, stored: ValueVersion | None) -> bool:
        if stamped.message.qos or stamped.is_will:
            return False
        if name in self._shown:
            last = self._shown[name].version
        else:
            last = None if name in self.held else stored
        return last is not None and last.author == stamped.version.author and last > stamped.version

    def take_value(self, route: TopicRoute, awaited: PeerId | None) -> None:
        """Act on a newly stored value. It must not overtake the log of the ``awaited`` site."""
        name = route.name
        if not route.targets:
            self.forget(name)
        elif self._has_shown_value(name):
            self._owe(ValueDebt(route, None))
        elif awaited is not None or not self._join_debt(route):
            self._owe(ValueDebt(route, awaited, self._values.version_of(name)))

    def _join_debt(self, route: TopicRoute) -> bool:
        """Let a client's value join the debt for an earlier message of its site, and return whether there is one."""
        held = self.held.get(route.name)
        if held is None or held.version is None:
            return False
        value = self._values.value_of(route.name)
        if value is None or value.site is None or value.version.author != held.version.author:
            return False
        held.route = route
        return True

    def note_unstamped(self, route: TopicRoute, message: MqttMessage, site: PeerId) -> None:
        """Note that the sessions got a site's message without a version, such as the will that it had lodged here."""
        if route.targets:
            self._shown[route.name] = _Shown(None, hash(message.payload), route)
            awaited = None if self._has_shown_value(route.name) else site
            self._owe(ValueDebt(route, awaited))

    def _has_shown_value(self, name: str) -> bool:
        shown = self._shown.get(name)
        if shown is None or (shown.early_route is None and shown.payload_hash is None):
            return False
        value = self._values.value_of(name)
        return value is not None and shown.stands_for(value)

    def forget(self, name: str) -> None:
        """Start a topic afresh, as when a local client publishes: its message will be stamped above the value."""
        self._shown.pop(name, None)
        self._cancel(name)

    def has_delivered(self, name: str) -> bool:
        """Whether anything has passed the door on a topic since `forget`."""
        return name in self._shown

    def is_ahead(self, name: str) -> bool:
        """Whether the sessions have a message whose value is not stored."""
        return name in self._shown and self._shown[name].early_route is not None

    def release(self, debt: ValueDebt, *, is_site_gone: bool) -> None:
        """Stop awaiting a site that has no more to say. The will of one that is gone remains the last word."""
        if self.held.get(debt.route.name) is not debt:
            return
        if is_site_gone and debt.version is None:
            self._cancel(debt.route.name)
        else:
            self._owe(ValueDebt(debt.route, None))

    def _owe(self, debt: ValueDebt) -> None:
        self._cancel(debt.route.name)
        debts = self._due if debt.awaited is None else self.held
        debts[debt.route.name] = debt

    def _cancel(self, name: str) -> None:
        self._due.pop(name, None)
        self.held.pop(name, None)

    def settle(self, now: float) -> None:
        """Give the stored values to the sessions that lack them. A batch of outdated messages costs one repeat."""
        due, self._due = self._due, {}
        for name, debt in due.items():
            if (value := self._values.value_of(name)) is not None:
                self._pay(debt, value, now)

    def _pay(self, debt: ValueDebt, value: StampedMessage, now: float) -> None:
        route = self._table.route(value.message.topic)
        shown, lacking = self._shown.get(route.name), {each.session for each in debt.route.targets}
        if shown is not None and shown.stands_for(value):
            lacking -= {each.session for each in (shown.early_route or debt.route).targets}
        else:
            self._sent_as_value[value.version] = True
        if shown is None or not shown.is_ahead_of(value.version):
            self._shown[route.name] = _shown(value)
        if targets := [each for each in route.targets if each.session in lacking]:
            self._send(replace(route, targets=targets), value.message, now)
