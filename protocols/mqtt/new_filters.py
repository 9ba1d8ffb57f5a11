"""The filters that a client's messages carry to other sites, so that a request gets its reply before SUBACK.

A site with many filters lists them in its updates, and an update can wait a round trip behind an earlier one. A message
of the same client would overtake it. Holding the message back would delay every sensor that subscribes and reports.
"""

from collections.abc import Iterable

from dep2p.protocols.mqtt.backlog import BrokerSpace
from dep2p.protocols.mqtt.outlet import Outlet
from dep2p.protocols.mqtt.site import EARLY_NAMES_MAX, MqttSite, early_name_bytes


class NewFilters:
    """The native names of one connection whose SUBACK waits, each with the sites to which a message has carried it."""

    def __init__(self, space: BrokerSpace, outlet: Outlet) -> None:
        self._space = space
        self._outlet = outlet
        self._told: dict[str, set[MqttSite]] = {}
        self._size_bytes = 0

    def __bool__(self) -> bool:
        return bool(self._told)

    def names(self) -> list[str]:
        """Return the names, the oldest first."""
        return list(self._told)

    def add(self, name: str) -> None:
        """Note a subscription. Without room it is left out, and other sites learn of it only by the update."""
        self.forget([name])
        size_bytes = early_name_bytes(name)
        if len(self._told) >= EARLY_NAMES_MAX:
            self.forget([next(iter(self._told))])
        if self._space.has_room(self._size_bytes, size_bytes, self._outlet.token):
            self._told[name] = set()
            self._charge(size_bytes)
        else:
            self._space.counts["early_filters_dropped"] += 1

    def forget(self, names: Iterable[str]) -> None:
        """Stop carrying these names."""
        for name in names:
            if self._told.pop(name, None) is not None:
                self._charge(-early_name_bytes(name))

    def take_for(self, sites: Iterable[MqttSite]) -> list[str]:
        """Return the latest names that one of a message's sites may lack, and note that the message carries them."""
        unaware = {each for each in sites if each.may_lack_filters}
        untold: list[str] = []
        for name, told in reversed(self._told.items()):
            if unaware <= told:
                break
            told.update(unaware)
            untold.append(name)
        return untold[::-1]

    def _charge(self, size_bytes: int) -> None:
        self._size_bytes += size_bytes
        self._space.charge(size_bytes, self._outlet.token)
