"""The data types and properties of MQTT packets."""

from collections.abc import Collection
from enum import IntEnum
from typing import Final

from msgspec import Struct

from dep2p.protocols.mqtt.reasons import MqttError, ReasonCode, malformed, violation

PROPERTIES_BYTES_MAX: Final = 14_336
"""The properties of a message must fit into its signed headers, beside the client id and the topic."""


class Property(IntEnum):
    """Section 2.2.2.2 of MQTT 5."""

    PAYLOAD_FORMAT = 0x01
    MESSAGE_EXPIRY = 0x02
    CONTENT_TYPE = 0x03
    RESPONSE_TOPIC = 0x08
    CORRELATION_DATA = 0x09
    SUBSCRIPTION_ID = 0x0B
    SESSION_EXPIRY = 0x11
    ASSIGNED_CLIENT_ID = 0x12
    AUTHENTICATION_METHOD = 0x15
    AUTHENTICATION_DATA = 0x16
    REQUEST_PROBLEM_INFORMATION = 0x17
    WILL_DELAY = 0x18
    REQUEST_RESPONSE_INFORMATION = 0x19
    REASON_STRING = 0x1F
    RECEIVE_MAXIMUM = 0x21
    TOPIC_ALIAS_MAXIMUM = 0x22
    TOPIC_ALIAS = 0x23
    USER = 0x26
    MAXIMUM_PACKET_SIZE = 0x27


FORWARDED: Final = (
    Property.PAYLOAD_FORMAT,
    Property.CONTENT_TYPE,
    Property.RESPONSE_TOPIC,
    Property.CORRELATION_DATA,
    Property.USER,
)
"""The properties that subscribers get unchanged."""
_WIDTHS: Final[dict[int, int]] = {
    Property.PAYLOAD_FORMAT: 1,
    Property.REQUEST_PROBLEM_INFORMATION: 1,
    Property.REQUEST_RESPONSE_INFORMATION: 1,
    Property.RECEIVE_MAXIMUM: 2,
    Property.TOPIC_ALIAS_MAXIMUM: 2,
    Property.TOPIC_ALIAS: 2,
    Property.MESSAGE_EXPIRY: 4,
    Property.SESSION_EXPIRY: 4,
    Property.WILL_DELAY: 4,
    Property.MAXIMUM_PACKET_SIZE: 4,
}
_BINARY: Final = (Property.CORRELATION_DATA, Property.AUTHENTICATION_DATA)
_NEVER_ZERO: Final = (Property.SUBSCRIPTION_ID, Property.RECEIVE_MAXIMUM, Property.MAXIMUM_PACKET_SIZE)


class Properties(Struct):
    """The properties of one packet."""

    numbers: dict[int, int] = {}
    strings: dict[int, str | bytes] = {}
    user: list[tuple[str, str]] = []
    forwarded: bytes = b""
    """Those of `FORWARDED`, encoded as they came."""
    response_topic_at: int = 0
    """The offset of that property."""


NO_PROPERTIES: Final = Properties()


def checked_text(data: bytes) -> str:
    """Decode a string of MQTT. Raises MqttError."""
    if 0 in data:
        raise malformed("a string contains U+0000")
    try:
        return data.decode()
    except UnicodeDecodeError:
        raise malformed("a string is not UTF-8") from None


class MqttFieldReader:
    """Reads the fields of one packet. Every method raises MqttError."""

    __slots__ = ("_data", "position")

    def __init__(self, data: bytes) -> None:
        self._data = data
        self.position: int = 0

    @property
    def has_more(self) -> bool:
        """Whether bytes are left."""
        return self.position < len(self._data)

    def take(self, count: int) -> bytes:
        """Read exactly this many bytes."""
        start, self.position = self.position, self.position + count
        if self.position > len(self._data):
            raise malformed("a field is longer than its packet")
        return self._data[start : self.position]

    def number(self, width: int) -> int:
        """Read an integer of ``width`` bytes."""
        return int.from_bytes(self.take(width))

    def varint(self) -> int:
        """Read a variable byte integer."""
        value = 0
        for shift in (0, 7, 14, 21):
            byte = self.number(1)
            value |= (byte & 0x7F) << shift
            if byte < 0x80:
                if shift and not byte:
                    raise malformed("a variable byte integer is longer than necessary")
                return value
        raise malformed("a variable byte integer has more than four bytes")

    def binary(self) -> bytes:
        """Read bytes that follow their length."""
        return self.take(self.number(2))

    def text(self) -> str:
        """Read a string."""
        return checked_text(self.binary())

    def properties(self, allowed: Collection[int]) -> Properties:
        """Read properties that follow their length."""
        return read_properties(self.take(self.varint()), allowed)


def read_properties(data: bytes, allowed: Collection[int] = FORWARDED) -> Properties:
    """Parse and check properties without their length. Raises MqttError."""
    if not data:
        return NO_PROPERTIES
    if len(data) > PROPERTIES_BYTES_MAX:
        raise MqttError(ReasonCode.PACKET_TOO_LARGE, f"the properties have more than {PROPERTIES_BYTES_MAX} bytes")
    reader, found = MqttFieldReader(data), Properties()
    while reader.has_more:
        start, key = reader.position, reader.number(1)
        if key not in allowed:
            raise malformed(f"the property 0x{key:02X} is not allowed in this packet")
        if key in found.numbers or key in found.strings:
            raise violation(f"the property {Property(key).name} appears twice")
        if key == Property.USER:
            found.user.append((reader.text(), reader.text()))
        elif (width := _WIDTHS.get(key)) or key == Property.SUBSCRIPTION_ID:
            value = found.numbers[key] = reader.number(width) if width else reader.varint()
            if (width == 1 and value > 1) or (not value and key in _NEVER_ZERO):
                raise violation(f"the property {Property(key).name} cannot be {value}")
        elif key in _BINARY:
            found.strings[key] = reader.binary()
        else:
            text = found.strings[key] = reader.text()
            if key == Property.RESPONSE_TOPIC and (not text or "+" in text or "#" in text):
                raise violation("the response topic is empty or contains a wildcard")
            if key == Property.RESPONSE_TOPIC:
                found.response_topic_at = start
        if key in FORWARDED:
            found.forwarded += data[start : reader.position]
    return found


def prefixed(value: str | bytes) -> bytes:
    """Encode a string or binary data."""
    data = value.encode() if isinstance(value, str) else value
    return len(data).to_bytes(2) + data


def encode_property(key: Property, value: int | str | bytes) -> bytes:
    """Encode a property that has one value of fixed width, or one string."""
    return key.to_bytes() + (value.to_bytes(_WIDTHS[key]) if isinstance(value, int) else prefixed(value))
