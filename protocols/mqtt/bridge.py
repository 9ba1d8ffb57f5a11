"""Makes another broker look like a client of this one.

After the handshake, MQTT is the same in both directions. So messages and their acknowledgements pass through, and a
persistent session does all the storing and resending.
"""

from collections.abc import Callable, Iterator
from typing import Final

from msgspec import Struct

from dep2p.base.encoding.varint import encode_varint
from dep2p.protocols.mqtt import packets
from dep2p.protocols.mqtt.encoder import encode_packet
from dep2p.protocols.mqtt.fields import MqttFieldReader, Property, encode_property, prefixed
from dep2p.protocols.mqtt.reasons import FIRST_FAILURE, RETURN_CODES, MqttError, ReasonCode, violation

BRIDGE_CLIENT_ID: Final = "$bridge"
BRIDGE_LOGIN: Final = "bridge:"
_NEVER_EXPIRES_S: Final = 0xFFFF_FFFF
_KEEP_ALIVE_S: Final = 60
_PACKET_BYTES_MAX: Final = 1 << 28
_REMOTE_OPTIONS: Final = 0x1D
"""QoS 1, no local, retain as published, and retained messages only for a new subscription."""
_SERVER_KEEP_ALIVE: Final = 0x13
_MAXIMUM_QOS: Final = 0x24
_RETAIN_AVAILABLE: Final = 0x25
_CONNACK_WIDTHS: Final = {0x11: 4, 0x13: 2, 0x21: 2, 0x22: 2, 0x24: 1, 0x25: 1, 0x27: 4, 0x28: 1, 0x29: 1, 0x2A: 1}
"""The properties of CONNACK that are numbers. All others have a length."""


class BridgeTerms(Struct, frozen=True, kw_only=True):
    """What a bridge tells the other broker."""

    is_v5: bool
    client_id: str
    user: str
    password: str
    prefix: str
    filters: tuple[str, ...]
    packet_bytes_max: int
    is_sending: bool = True


def _frames(buffer: bytearray, bytes_max: int) -> Iterator[tuple[int, bytes]]:
    """Remove the complete packets from a buffer, and yield the first byte and the body of each."""
    while len(buffer) >= 5 or (len(buffer) > 1 and min(buffer[1:]) < 0x80):
        reader = MqttFieldReader(bytes(buffer[1:5]))
        end = reader.varint() + 1 + reader.position
        if end > bytes_max:
            raise MqttError(ReasonCode.PACKET_TOO_LARGE, f"a packet has {end} bytes: raise mqtt.packet_bytes_max")
        if end > len(buffer):
            return
        first, body = buffer[0], bytes(buffer[1 + reader.position : end])
        del buffer[:end]
        yield first, body


def _reason_text(code: int) -> str:
    known = {each.value: each for each in ReasonCode} | {old: each for each, old in reversed(RETURN_CODES.items())}
    return f"code 0x{code:02X}" + (f" ({known[code].name})" if code in known else "")


class BridgeTranslator:
    """One connection of a bridge. Methods raise MqttError."""

    def __init__(self, terms: BridgeTerms, on_refusal: Callable[[str], None]) -> None:
        """``on_refusal`` is told of each filter or message that the other broker does not take."""
        self._terms = terms
        self._on_refusal = on_refusal
        self._prefix = terms.prefix.encode()
        self._inbound, self._outbound = bytearray(), bytearray()
        self._is_accepted = False
        self._may_retain = True
        self._awaits_suback = bool(terms.filters)
        self._held: list[bytes] = []
        self.keep_alive_s: int = _KEEP_ALIVE_S

    @property
    def is_up(self) -> bool:
        """Whether the other broker has answered CONNECT and SUBSCRIBE."""
        return self._is_accepted and not self._awaits_suback

    def hello(self) -> bytes:
        """Return the CONNECT for the other broker."""
        terms = self._terms
        limit = encode_property(Property.MAXIMUM_PACKET_SIZE, terms.packet_bytes_max)
        return self._connect(terms.client_id, _KEEP_ALIVE_S, limit, terms.user, terms.password)

    def _connect(
        self, client_id: str, keep_alive_s: int, properties: bytes, user: str = "", password: str = ""
    ) -> bytes:
        head = prefixed("MQTT") + bytes((4 + self._terms.is_v5, bool(user) << 7 | bool(password) << 6))
        properties = self._properties(properties + encode_property(Property.SESSION_EXPIRY, _NEVER_EXPIRES_S))
        names = b"".join(prefixed(each) for each in (client_id, user, password) if each)
        return encode_packet(packets.CONNECT, head + keep_alive_s.to_bytes(2) + properties + names)

    def _properties(self, data: bytes) -> bytes:
        return encode_varint(len(data)) + data if self._terms.is_v5 else b""

    def inward(self, data: bytes) -> tuple[bytes, bytes]:
        """Take bytes of the other broker. Returns those for this broker, and those to send back."""
        self._inbound += data
        ours: list[bytes] = []
        answer = b""
        for first, body in _frames(self._inbound, self._terms.packet_bytes_max):
            if not self._is_accepted:
                ours.append(self._accept(first, MqttFieldReader(body)))
                answer = self._subscribe()
            elif first == packets.SUBACK:
                for text, code in zip(reversed(self._terms.filters), reversed(body), strict=False):
                    if code >= FIRST_FAILURE:
                        self._on_refusal(f"the filter {text!r} was refused with {_reason_text(code)}")
                answer, self._held, self._awaits_suback = answer + b"".join(self._held), [], False
            else:
                ours.append(self._for_us(first, body))
        return b"".join(ours), answer

    def _accept(self, first: int, reader: MqttFieldReader) -> bytes:
        """Turn CONNACK into a CONNECT that has the other broker's limits."""
        if first != packets.CONNACK:
            raise violation("the answer is not MQTT: check the port, and mqtt.bridge_tls")
        if code := reader.take(2)[1]:
            raise violation(f"it was refused with {_reason_text(code)}: check the login, and mqtt.bridge_version")
        numbers: dict[int, int] = {}
        properties = MqttFieldReader(reader.take(reader.varint()) if self._terms.is_v5 else b"")
        while properties.has_more:
            if (key := properties.number(1)) in _CONNACK_WIDTHS:
                numbers[key] = properties.number(_CONNACK_WIDTHS[key])
            else:
                for _ in range(2 if key == Property.USER else 1):
                    properties.binary()
        if numbers.get(_MAXIMUM_QOS) == 0 and self._terms.is_sending:
            raise violation("the other broker takes only QoS 0: allow QoS 1 there")
        self._may_retain = numbers.get(_RETAIN_AVAILABLE) != 0
        self._is_accepted, self.keep_alive_s = True, numbers.get(_SERVER_KEEP_ALIVE) or _KEEP_ALIVE_S
        # The prefix can also lengthen the packet's length field.
        size = max(1, numbers.get(Property.MAXIMUM_PACKET_SIZE, _PACKET_BYTES_MAX) - len(self._prefix) - 1)
        window = numbers.get(Property.RECEIVE_MAXIMUM, packets.PACKET_ID_MAX)
        limits = encode_property(Property.MAXIMUM_PACKET_SIZE, size) + encode_property(Property.RECEIVE_MAXIMUM, window)
        return self._connect(BRIDGE_CLIENT_ID, 0, limits)  # the shell watches for silence

    def _subscribe(self) -> bytes:
        options = (_REMOTE_OPTIONS if self._terms.is_v5 else 1).to_bytes()
        filters = b"".join(prefixed(self._terms.prefix + each) + options for each in self._terms.filters)
        return filters and encode_packet(packets.SUBSCRIBE, b"\0\1" + self._properties(b"") + filters)

    def _for_us(self, first: int, body: bytes) -> bytes:
        if first == packets.DISCONNECT:
            raise violation(f"it was disconnected with {_reason_text(int.from_bytes(body[:1]))}")
        if first == packets.PINGRESP:
            return b""
        if first == packets.PUBACK and (code := int.from_bytes(body[2:3])) >= FIRST_FAILURE:
            if code == ReasonCode.QUOTA_EXCEEDED:  # any PUBACK would end the message
                raise MqttError(ReasonCode.QUOTA_EXCEEDED, "the other broker has no room, so messages wait")
            self._on_refusal(f"a message was refused with {_reason_text(code)}")
        if first & 0xF0 == packets.PUBLISH and self._prefix:
            topic = MqttFieldReader(body).binary()
            # A subscription of earlier settings can bring other topics. The bridge has no right under $SYS.
            own = (topic[len(self._prefix) :] if topic.startswith(self._prefix) else b"") or b"$SYS/unmapped"
            body = prefixed(own) + body[2 + len(topic) :]
        return encode_packet(first, body)

    def outward(self, data: bytes) -> bytes:
        """Take bytes of this broker, and return those for the other one."""
        self._outbound += data
        theirs: list[bytes] = []
        for first, body in _frames(self._outbound, _PACKET_BYTES_MAX):
            if first & 0xF0 == packets.PUBLISH:
                length = (int.from_bytes(body[:2]) + len(self._prefix)).to_bytes(2)
                flags = first if self._may_retain else first & ~1
                # Until SUBACK, the packet id 1 is in use.
                (theirs if self.is_up else self._held).append(encode_packet(flags, length + self._prefix + body[2:]))
            elif first not in (packets.CONNACK, packets.PINGRESP, packets.DISCONNECT):
                theirs.append(encode_packet(first, body))
        return b"".join(theirs)
