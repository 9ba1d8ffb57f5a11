"""Which MQTT clients and topics have messages waiting in a lane. Pure.

Names are reduced to keys. Two that share a key only wait for each other, so every error is on the side of order.
"""

from typing import Final
from zlib import crc32

from msgspec import Struct

KEYS: Final = 1 << 15


def key_of(name: str) -> int:
    """Return the key of a client or a topic."""
    return crc32(name.encode()) % KEYS


def will_id_for(client: str, unique: int) -> int:
    """Return an id whose remainder is its client's key, so that a will keeps its place among that client's messages.

    >>> will_id_for("door", 123_456_789) % KEYS == key_of("door")
    True
    """
    return (unique // KEYS + 1) * KEYS + key_of(client)


class SenderKeys(Struct, frozen=True, gc=False):
    """What a message must not overtake."""

    client: int
    topic: int


class StoredSenders(Struct, array_like=True):
    """`LaneSenders` without the numbers, so that it changes only with a new key."""

    clients: bytearray
    topics: bytearray
    unknown_until: int


class LaneSenders(Struct):
    """The number of the last message with each key."""

    clients: dict[int, int] = {}
    topics: dict[int, int] = {}
    unknown_until: int = 0
    """The messages up to this number may be anybody's."""
    stored: StoredSenders | None = None
    """Set while it is kept on disk."""

    @classmethod
    def restored(cls, stored: StoredSenders, last: int) -> "LaneSenders":
        """Take the lane's last message for that of every key."""
        clients, topics = (dict.fromkeys(_keys_in(bits), last) for bits in (stored.clients, stored.topics))
        return cls(clients, topics, stored.unknown_until, stored)

    def add(self, keys: SenderKeys, number: int) -> None:
        """Note a message."""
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
