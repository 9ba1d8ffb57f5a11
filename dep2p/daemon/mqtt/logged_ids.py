"""The QoS 2 packet ids whose messages are in the log.

The log and the sessions are in different files, so a crash can leave a message in one of them alone. Each therefore
commits the packet id with the message, and takes a repeated PUBLISH only if it lacks the id.
"""

from collections.abc import Container, Iterable
from typing import Final

from dep2p.errors import StoreError
from dep2p.node.delivery.context import DeliveryContext
from dep2p.node.delivery.log.entry import LogEntry
from dep2p.protocols.mqtt.packets import MqttMessage
from dep2p.protocols.mqtt.session import digest_of

_NOTE: Final = "packet "

SessionPacket = tuple[int, int]
"""The partition of a persistent session, and a packet id."""


def _key(packet: SessionPacket) -> str:
    return f"{_NOTE}{packet[0]} {packet[1]}"


def _digest(message: MqttMessage) -> bytes:
    return digest_of(message).to_bytes(4)


class LoggedIds:
    """The ids from PUBLISH to PUBREL, as notes of the log."""

    def __init__(self, context: DeliveryContext) -> None:
        self._context = context

    def has(self, packet: SessionPacket, message: MqttMessage) -> bool:
        """Return whether the log has this message on disk."""
        return self._context.notes.get(_key(packet)) == _digest(message)

    def add(self, packet: SessionPacket, message: MqttMessage, entry: LogEntry) -> None:
        """Have an id stored with its message, before that is appended."""
        entry.notes = {(self._context.realm_id, _key(packet)): _digest(message)}

    def note_stored(self, entry: LogEntry) -> None:
        """Remember the id of a message that is on disk."""
        self._context.notes.update({key: value for (_, key), value in entry.notes.items()})

    async def release(self, packets: Iterable[SessionPacket]) -> None:
        """Forget ids before the client may use them again. Raises StoreError."""
        for key in map(_key, packets):
            self._context.note(key, None)
        if not await self._context.journal.commit():
            raise StoreError("the outbox cannot be written: see the daemon's log")

    def keep_only(self, partitions: Container[int]) -> None:
        """Forget the ids of all other sessions."""
        for key in [key for key in self._context.notes if key.startswith(_NOTE)]:
            if int(key.split()[1]) not in partitions:
                self._context.note(key, None)
