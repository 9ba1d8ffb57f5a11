"""A bridge's messages that were refused, or too old at a start. Each enters in the commit that ends its wait."""

from typing import Final

from msgspec import Struct

from dep2p.protocols.mqtt.backlog import BacklogEntry, BrokerSpace, MqttBacklog

ASIDE_KEY: Final = "aside:"


class AsideMessage(Struct, frozen=True):
    """A message that waits for an operator."""

    bridge: str
    """The client id of its bridge's session."""
    entry: BacklogEntry
    reason: str


class SetAside:
    """They are stored with the sessions, and together have the room of one backlog."""

    def __init__(self, space: BrokerSpace) -> None:
        self._space = space
        self._size_bytes = 0
        self.messages: dict[int, AsideMessage] = {}
        """By numbers that rise, and are never used again."""

    def restore(self, number: int, message: AsideMessage) -> None:
        """Take a stored message, whatever the limits are now."""
        self.messages[number] = message
        self._charge(message.entry.size_bytes)

    def add(self, message: AsideMessage) -> None:
        """Keep a message, or record its loss if there is no room."""
        if not self._space.has_room(self._size_bytes, message.entry.size_bytes):
            self._space.lose("messages_dropped_refused")
            return
        self._keep(message)

    def take_backlog(self, bridge: str, backlog: MqttBacklog, reason: str) -> None:
        """Move the entries of a backlog that is all in memory. They bring their room with them."""
        for seq, entry in sorted(backlog.entries.items()):
            backlog.finish(seq)
            self._keep(AsideMessage(bridge, entry, reason))

    def _keep(self, message: AsideMessage) -> None:
        number = self._space.journal.new_partition()
        self.restore(number, message)
        self._space.journal.put(f"{ASIDE_KEY}{number}", lambda: message)

    def remove(self, number: int) -> None:
        """Forget a message."""
        self._charge(-self.messages.pop(number).entry.size_bytes)
        self._space.journal.put(f"{ASIDE_KEY}{number}", None)

    def _charge(self, size_bytes: int) -> None:
        self._size_bytes += size_bytes
        self._space.charge(size_bytes, "")
