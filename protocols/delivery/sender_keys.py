"""Tracks which MQTT clients and topics have messages waiting in a lane, so that their later ones do not overtake. Pure.

Names are hashed to small keys. A collision only makes two clients wait for each other, and never breaks their order.
"""

from typing import Final
from zlib import crc32

from msgspec import Struct

SENDERS_NOTE: Final = "senders "
"""With a lane's key appended, the key under which the lane's `StoredSenders` are stored."""
KEYS: Final = 1 << 15


def key_of(name: str) -> int:
    """Hash a client id or a topic to a key below `KEYS`."""
    return crc32(name.encode()) % KEYS


def will_id_for(client: str, unique: int) -> int:
    """Return an id for an MQTT will that equals its client's key modulo `KEYS`, so that the will stays in order with
    that client's messages.

    >>> will_id_for("door", 123_456_789) % KEYS == key_of("door")
    True
    """
    return (unique // KEYS + 1) * KEYS + key_of(client)


class SenderKeys(Struct, frozen=True, gc=False):
    """The hashes of a message's MQTT client id and topic, which identify the messages that it should not overtake."""

    client: int
    topic: int


class StoredSenders(Struct, array_like=True):
    """The stored form of `LaneSenders`: bitmaps of the hashes of clients and topics.

    Message numbers are left out, so that only a new hash needs a write.
    """

    clients: bytearray
    topics: bytearray
    unknown_until: int


class LaneSenders(Struct):
    """For each hash of a client or topic, the number of its last message in one lane."""

    clients: dict[int, int] = {}
    topics: dict[int, int] = {}
    unknown_until: int = 0
    """The clients of the messages up to this number are unknown, so no client may overtake those messages."""
    stored: StoredSenders | None = None
    """The form on disk; None while this lane's keys are not stored."""

    @classmethod
    def restored(cls, stored: StoredSenders, last: int) -> "LaneSenders":
        """Rebuild the state from disk. Numbers are not stored, so every key gets ``last``, that of the lane's last
        message."""
        clients, topics = (dict.fromkeys(_keys_in(bits), last) for bits in (stored.clients, stored.topics))
        return cls(clients, topics, stored.unknown_until, stored)

    def add(self, keys: SenderKeys, number: int) -> None:
        """Record ``number`` as the last message of its client and its topic."""
        self.clients[keys.client] = self.topics[keys.topic] = number

    def store(self, keys: SenderKeys) -> bool:
        """Bring `stored` up to date after `add`, and return whether it has changed."""
        if self.stored is not None:
            return _set_bit(self.stored.clients, keys.client) | _set_bit(self.stored.topics, keys.topic)
        self.stored = StoredSenders(bytearray(KEYS // 8), bytearray(KEYS // 8), self.unknown_until)
        for key in self.clients:
            _set_bit(self.stored.clients, key)
        for key in self.topics:
            _set_bit(self.stored.topics, key)
        return True


def _set_bit(bits: bytearray, key: int) -> bool:
    before = bits[key // 8]
    bits[key // 8] |= 1 << key % 8
    return bits[key // 8] != before


def _keys_in(bits: bytearray) -> list[int]:
    return [8 * at + bit for at, byte in enumerate(bits) if byte for bit in range(8) if byte >> bit & 1]
