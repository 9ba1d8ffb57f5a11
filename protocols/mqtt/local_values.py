"""The retained messages of the topics that stay within the site. All others are values of the realm."""

from hashlib import sha256
from typing import Final

from dep2p.protocols.mqtt.backlog import BrokerSpace
from dep2p.protocols.mqtt.packets import MqttMessage
from dep2p.protocols.mqtt.session import message_bytes

VALUE_KEY: Final = "value:"


class LocalValues:
    """They are stored with the sessions, and together have the room of one backlog."""

    def __init__(self, space: BrokerSpace) -> None:
        self._space = space
        self._size_bytes = 0
        self.messages: dict[str, MqttMessage] = {}
        """By native name."""

    def restore(self, name: str, message: MqttMessage) -> None:
        """Take a stored message, whatever the limits are now."""
        self.messages[name] = message
        self._charge(message_bytes(message))

    def put(self, name: str, message: MqttMessage | None) -> None:
        """Replace or remove a topic's message. Without room the topic has none, rather than an outdated one."""
        self._charge(-message_bytes(self.messages.pop(name, None)))
        if message is not None and message.payload:
            if self._space.has_room(self._size_bytes, message_bytes(message)):
                self.restore(name, message)
            else:
                self._space.counts["publishes_failed"] += 1
        key = VALUE_KEY + sha256(name.encode()).hexdigest()[:32]
        self._space.journal.put(key, (lambda: message) if name in self.messages else None)

    def expire(self, now: float) -> None:
        """Remove the messages whose time is over."""
        for name in [name for name, each in self.messages.items() if (each.expires_at_s or now) < now]:
            self.put(name, None)

    def _charge(self, size_bytes: int) -> None:
        self._size_bytes += size_bytes
        self._space.charge(size_bytes, "")
