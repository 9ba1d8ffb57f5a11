"""Turns the bytes of a client into packets."""

from collections.abc import Collection, Iterator
from typing import Final

from dep2p.protocols.mqtt import packets
from dep2p.protocols.mqtt.fields import FORWARDED, NO_PROPERTIES, MqttFieldReader, Properties, Property
from dep2p.protocols.mqtt.packets import PUBLISH, AckPacket, ClientPacket, MqttMessage, PublishPacket
from dep2p.protocols.mqtt.reasons import MqttError, ReasonCode, malformed, violation
from dep2p.protocols.mqtt.topics import SHARE_PREFIX

CONTROL_BYTES_MAX: Final = 131_072
"""The limit for packets other than PUBLISH. It also bounds what a client can send before it is authenticated."""

_VERSIONS: Final = {(b"MQIsdp", 3): "3.1", (b"MQTT", 4): "3.1.1", (b"MQTT", 5): "5"}
_BRIDGE: Final = 0x80
"""Mosquitto's bridges set this bit of the protocol level. They want no echo, and the RETAIN flag as published."""
_RESENT: Final = tuple(each | packets.DUP for each in (packets.PUBREL, packets.SUBSCRIBE, packets.UNSUBSCRIBE))
"""Only MQTT 3.1 marks these packets when it repeats them."""
_ACKS: Final = (packets.PUBACK, packets.PUBREC, packets.PUBREL, packets.PUBCOMP)
_OTHERS: Final = (*_ACKS, packets.SUBSCRIBE, packets.UNSUBSCRIBE, packets.PINGREQ, packets.DISCONNECT)
_UNEXPECTED: Final = (
    packets.CONNECT,
    packets.CONNACK,
    packets.SUBACK,
    packets.UNSUBACK,
    packets.PINGRESP,
    packets.AUTH,
)
_OF_CONNECT: Final = (
    Property.SESSION_EXPIRY,
    Property.AUTHENTICATION_METHOD,
    Property.AUTHENTICATION_DATA,
    Property.REQUEST_PROBLEM_INFORMATION,
    Property.REQUEST_RESPONSE_INFORMATION,
    Property.RECEIVE_MAXIMUM,
    Property.TOPIC_ALIAS_MAXIMUM,
    Property.MAXIMUM_PACKET_SIZE,
    Property.USER,
)
_OF_WILL: Final = (*FORWARDED, Property.MESSAGE_EXPIRY, Property.WILL_DELAY)
OF_PUBLISH: Final = (*FORWARDED, Property.MESSAGE_EXPIRY, Property.TOPIC_ALIAS, Property.SUBSCRIPTION_ID)
_OF_ACK: Final = (Property.REASON_STRING, Property.USER)


class MqttDecoder:
    """The decoder of one connection. It learns the protocol version from CONNECT."""

    __slots__ = ("_bytes_max", "_has_connect", "_is_bridge", "_needed", "_rest", "is_v5", "version")

    def __init__(self, packet_bytes_max: int) -> None:
        self._bytes_max = packet_bytes_max
        self._rest = bytearray()
        self._needed = 0
        self._has_connect = False
        self._is_bridge = False
        self.is_v5: bool = False
        self.version: str = ""

    @property
    def buffered_bytes(self) -> int:
        """The bytes of an incomplete packet."""
        return len(self._rest)

    def feed(self, data: bytes) -> Iterator[ClientPacket]:
        """Yield the packets that are complete now. Raises MqttError; a bad type or size fails before the body comes."""
        if self._rest:
            self._rest += data
            if len(self._rest) < self._needed:
                return
            data, self._rest = bytes(self._rest), bytearray()
        at, size, self._needed = 0, len(data), 0
        while at + 1 < size:
            first, length, start = data[at], data[at + 1], at + 2
            if length > 0x7F:
                if start < size and 0 < data[start] < 0x80:
                    length, start = length & 0x7F | data[start] << 7, start + 1
                elif size - at < 5 and min(data[at + 1 :]) > 0x7F:
                    break
                else:
                    reader = MqttFieldReader(data[at + 1 : at + 5])
                    length, start = reader.varint(), at + 1 + reader.position
            end = start + length
            is_publish = first & 0xF0 == PUBLISH and self._has_connect
            if not is_publish or end - at > self._bytes_max:
                if first in _RESENT and self.version == "3.1":
                    first ^= packets.DUP
                self._check_header(first, end - at, is_publish)
            if end > size:
                self._needed = end - at
                break
            yield self._publish(first, data, start, end) if is_publish else self._other(first, data[start:end])
            at = end
        self._rest += data[at:]

    def _check_header(self, first: int, size: int, is_publish: bool) -> None:
        if not self._has_connect:
            if first != packets.CONNECT:
                raise violation("the first packet is not CONNECT: check the client's port, and its use of TLS")
        elif not is_publish and first not in _OTHERS:
            raise (violation if first in _UNEXPECTED else malformed)(f"a packet cannot start with 0x{first:02X} here")
        if size > self._bytes_max or size > CONTROL_BYTES_MAX:
            most = self._bytes_max if is_publish else min(self._bytes_max, CONTROL_BYTES_MAX)
            text = f"a packet has {size} bytes, and the limit is {most}"
            if is_publish:
                text += ": raise mqtt.packet_bytes_max, and keep limits.message_bytes_max 32 KiB above it"
            raise MqttError(ReasonCode.PACKET_TOO_LARGE, text)

    def _publish(self, first: int, data: bytes, start: int, end: int) -> PublishPacket:
        if start + 2 > end:
            raise malformed("PUBLISH has no topic")
        at = start + 2 + (data[start] << 8 | data[start + 1])
        topic, qos, packet_id, properties = data[start + 2 : at], first >> 1 & 3, 0, NO_PROPERTIES
        if qos:
            packet_id = int.from_bytes(data[at : at + 2])
            at += 2
        if at + self.is_v5 > end:
            raise malformed("a field is longer than its packet")
        if (qos == 3 or not packet_id) if qos else first & packets.DUP:
            raise malformed("PUBLISH has QoS 3, the packet id 0, or DUP at QoS 0")
        if self.is_v5:
            if data[at]:
                reader = MqttFieldReader(data[at:end])
                properties = reader.properties(OF_PUBLISH)
                at += reader.position
            else:
                at += 1
        message = MqttMessage(topic, data[at:end], qos, first & 1 == 1, properties.forwarded)
        return PublishPacket(message, packet_id, properties, first & packets.DUP != 0)

    def _other(self, first: int, body: bytes) -> ClientPacket:
        if len(body) == 2 and first in _ACKS and (packet_id := int.from_bytes(body)):
            return AckPacket(first, packet_id)
        reader = MqttFieldReader(body)
        packet = self._fields(first, reader)
        if reader.has_more:
            raise malformed("a packet is longer than its fields")
        return packet

    def _fields(self, first: int, reader: MqttFieldReader) -> ClientPacket:
        if first == packets.CONNECT:
            return self._connect(reader)
        if first == packets.PINGREQ:
            return packets.PingPacket()
        if first == packets.DISCONNECT:
            return packets.DisconnectPacket(*self._reason(reader, (*_OF_ACK, Property.SESSION_EXPIRY)))
        if not (packet_id := reader.number(2)):
            raise malformed("the packet id is 0")
        if first in _ACKS:
            return AckPacket(first, packet_id, self._reason(reader, _OF_ACK)[0])
        return self._filters(first == packets.SUBSCRIBE, packet_id, reader)

    def _filters(self, subscribes: bool, packet_id: int, reader: MqttFieldReader) -> ClientPacket:
        allowed = (Property.USER, Property.SUBSCRIPTION_ID) if subscribes else (Property.USER,)
        identifier = self._properties(reader, allowed).numbers.get(Property.SUBSCRIPTION_ID, 0)
        filters: list[tuple[str, packets.FilterOptions]] = []
        while reader.has_more:
            text, bits = reader.text(), reader.number(1) if subscribes else 0
            if bits >> (6 if self.is_v5 else 2):
                raise malformed("reserved bits of a subscription's options are set")
            if 3 in (bits & 3, bits >> 4):
                raise violation("a subscription's QoS or retain handling is 3")
            if self._is_bridge and not text.startswith(SHARE_PREFIX):
                bits |= 4 | 8
            filters.append(
                (text, packets.FilterOptions(bits & 3, bool(bits & 4), bool(bits & 8), bits >> 4, identifier))
            )
        if not filters:
            raise violation("the packet has no topic filter")
        if subscribes:
            return packets.SubscribePacket(packet_id, filters)
        return packets.UnsubscribePacket(packet_id, [text for text, _ in filters])

    def _properties(self, reader: MqttFieldReader, allowed: Collection[int]) -> Properties:
        return reader.properties(allowed) if self.is_v5 else NO_PROPERTIES

    def _reason(self, reader: MqttFieldReader, allowed: Collection[int]) -> tuple[int, Properties]:
        reason = reader.number(1) if self.is_v5 and reader.has_more else 0
        return reason, self._properties(reader, allowed) if reader.has_more else NO_PROPERTIES

    def _connect(self, reader: MqttFieldReader) -> packets.ConnectPacket:
        name, level = reader.binary(), reader.number(1)
        if name not in (b"MQTT", b"MQIsdp"):
            raise malformed("the protocol name is not MQTT")
        self.version, self._is_bridge = _VERSIONS.get((name, level & ~_BRIDGE), ""), bool(level & _BRIDGE)
        if not self.version:
            raise MqttError(ReasonCode.UNSUPPORTED_VERSION, "set the client's protocol version to 3.1, 3.1.1 or 5")
        self._has_connect, self.is_v5 = True, self.version == "5"
        flags, keep_alive_s = reader.number(1), reader.number(2)
        has_will, will_qos, will_retain = flags & 0x04, flags >> 3 & 3, bool(flags & 0x20)
        has_password, has_user = flags & 0x40, flags & 0x80
        has_reserved_flag = flags & 1
        has_stray_will_flags = not has_will and (will_qos or will_retain)
        if has_reserved_flag or will_qos == 3 or has_stray_will_flags:
            raise malformed("the flags of CONNECT are not valid")
        if has_password and not has_user and not self.is_v5:
            raise malformed("MQTT 3.1.1 needs a user name beside the password: any name will do")
        properties, client_id, will = self._properties(reader, _OF_CONNECT), reader.text(), None
        if has_will:
            own = self._properties(reader, _OF_WILL)
            will = packets.Will(
                MqttMessage(reader.binary(), reader.binary(), will_qos, will_retain, own.forwarded),
                own.numbers.get(Property.WILL_DELAY, 0),
                own.numbers.get(Property.MESSAGE_EXPIRY),
            )
        is_strict = self.version != "3.1"  # there, a packet may end before the fields that its flags announce
        user = reader.text() if has_user and (is_strict or reader.has_more) else ""
        password = reader.binary() if has_password and (is_strict or reader.has_more) else None
        return packets.ConnectPacket(client_id, bool(flags & 2), keep_alive_s, password, will, properties, user)
