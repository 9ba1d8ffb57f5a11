"""Makes another broker look like a client of this one.

After the handshake, MQTT is the same in both directions. So messages pass through, and a persistent session does all
the storing and resending. Outgoing ones take their turn in a `BridgeFlow`.
"""

import math
from collections.abc import Iterator
from hashlib import blake2b
from typing import Final, Protocol

from msgspec import Struct, msgpack

from dep2p.base.encoding.varint import encode_varint
from dep2p.protocols.mqtt import packets
from dep2p.protocols.mqtt.bridge_flow import BridgeEnding, BridgeFlow, BridgeHistory, BridgePublish
from dep2p.protocols.mqtt.bridge_topics import BridgeRule, ExpectedEchoes, crossed_topic, highest_qos, is_two_way
from dep2p.protocols.mqtt.decoder import OF_PUBLISH
from dep2p.protocols.mqtt.encoder import encode_packet
from dep2p.protocols.mqtt.fields import MqttFieldReader, Property, encode_property, prefixed, read_properties
from dep2p.protocols.mqtt.reasons import FIRST_FAILURE, RETURN_CODES, MqttError, ReasonCode, violation
from dep2p.protocols.mqtt.topics import checked_name

BRIDGE_CLIENT_ID: Final = "$bridge"
BRIDGE_LOGIN: Final = "bridge:"
ORIGIN_PREFIX: Final = "$bridge@"
SKIPPED_TOPIC: Final = b"$SYS/skipped"
"""Stands for an incoming message that is only acknowledged, in its turn. The bridge has no right under $SYS."""
_UNMAPPED_TOPIC: Final = b"$SYS/unmapped"
_MARK: Final = Property.USER.to_bytes() + prefixed("dep2p-echo")
_LEVELS: Final = {"3.1": 3, "3.1.1": 4, "5": 5}
_PRIVATE: Final = 0x80
_SESSION_PRESENT: Final = 0x01
_RETAINED_WILL: Final = 0x2C
_FILTERS_PER_PACKET: Final = 8
_WRITE_BYTES: Final = 262_144
_OVERDUE_S: Final = 2.0
_PATIENCE_S: Final = 8.0
_ENDINGS: Final = {
    # server busy, receive maximum, message rate, quota, connection rate
    **dict.fromkeys((0x89, 0x93, 0x96, 0x97, 0x9F), BridgeEnding.QUOTA),
    # topic, size, payload format, retain flag
    **dict.fromkeys((0x90, 0x95, 0x99, 0x9A), BridgeEnding.BAD_MESSAGE),
    # shutdown, keep-alive, takeover, operator, two redirections, connect time
    **dict.fromkeys((0x8B, 0x8D, 0x8E, 0x98, 0x9C, 0x9D, 0xA0), BridgeEnding.UNRELATED),
}
_NEVER_EXPIRES_S: Final = 0xFFFF_FFFF
_KEEP_ALIVE_S: Final = 60
_PACKET_BYTES_MAX: Final = 1 << 28
_REMOTE_OPTIONS: Final = 0x1C
"""No local, retain as published, and retained messages only for a new subscription."""
_SERVER_KEEP_ALIVE: Final = 0x13
_MAXIMUM_QOS: Final = 0x24
_RETAIN_AVAILABLE: Final = 0x25
_CONNACK_WIDTHS: Final = {0x11: 4, 0x13: 2, 0x21: 2, 0x22: 2, 0x24: 1, 0x25: 1, 0x27: 4, 0x28: 1, 0x29: 1, 0x2A: 1}
"""The properties of CONNACK that are numbers. All others have a length."""


class BridgeTerms(Struct, frozen=True, kw_only=True):
    """What a bridge tells the other broker."""

    version: str
    client_id: str
    session_id: str = BRIDGE_CLIENT_ID
    user: str = ""
    password: str = ""
    sent: tuple[BridgeRule, ...]
    taken: tuple[BridgeRule, ...]
    packet_bytes_max: int
    plain_bytes_max: int
    """The room for waiting messages of QoS 0."""
    is_private: bool = False
    is_clean: bool = False
    state_topic: str = ""
    ends: tuple[str, ...] = ()
    """The other settings that decide where a subscription is, and where its messages go."""

    def key_of(self, text: str) -> bytes:
        """Identify the subscription of a filter. It changes with every setting that affects the subscription."""
        rules = [each for each in self.taken if each.filter == text]
        facts = (self.ends, self.version, self.client_id, self.user, self.is_private, rules)
        return blake2b(msgpack.encode(facts), digest_size=8).digest()


class BridgeOwner(Protocol):
    """What outlives the connections of a bridge."""

    history: BridgeHistory

    def settle(self, packet_id: int, refusal: str, /) -> None:
        """End the wait of an outgoing message. With a refusal, set it aside."""

    def report(self, why: str, /) -> None:
        """Tell the operator of a refusal."""

    def lose(self, counter: str, qos: int, /) -> None:
        """Count a dropped message."""

    def keep_subscriptions(self, keys: list[bytes], /) -> None:
        """Store the subscriptions that the next connection need not repeat."""


class _Frame(Struct):
    first: int
    body: bytes
    is_cut: bool = False


class _FrameReader:
    """Splits bytes into packets. Of a PUBLISH that is too large, it keeps only the topic and the packet id."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._buffer = bytearray()
        self._unwanted = 0

    def feed(self, data: bytes) -> Iterator[_Frame]:
        buffer = self._buffer
        buffer += data[self._unwanted :]
        self._unwanted = max(0, self._unwanted - len(data))
        while len(buffer) >= 5 or (len(buffer) > 1 and min(buffer[1:]) < 0x80):
            reader = MqttFieldReader(bytes(buffer[1:5]))
            size, start = reader.varint(), 1 + reader.position
            kept = end = start + size
            if is_cut := end > self._bytes_max:
                if buffer[0] & 0xF0 != packets.PUBLISH:
                    raise MqttError(
                        ReasonCode.PACKET_TOO_LARGE, f"a packet has {end} bytes: raise mqtt.packet_bytes_max"
                    )
                kept = min(end, start + 4 + int.from_bytes(buffer[start : start + 2]))
            if kept > len(buffer):
                return
            frame = _Frame(buffer[0], bytes(buffer[start:kept]), is_cut)
            self._unwanted = max(0, end - len(buffer))
            del buffer[:end]
            yield frame


class _PublishFields(Struct):
    topic: bytes
    packet_id: bytes
    properties: bytes = b""
    payload: bytes = b""


class _AckWatch(Struct):
    """The wait for the oldest acknowledgement. On a thin link that takes any time, so the timeout starts only when the
    other broker has answered a ping that followed the message."""

    publish: BridgePublish | None = None
    due_at: float = math.inf
    ping: int = 0
    is_read: bool = False


def _flaw_of(fields: _PublishFields) -> str:
    """Return why this broker cannot take a message. Ending the connection would only bring the message again."""
    try:
        checked_name(fields.topic)
        read_properties(fields.properties, OF_PUBLISH)
    except MqttError as error:
        return str(error)
    return ""


def _reason_text(code: int) -> str:
    known = {each.value: each for each in ReasonCode} | {old: each for each, old in reversed(RETURN_CODES.items())}
    return f"code 0x{code:02X}" + (f" ({known[code].name})" if code in known else "")


class BridgeTranslator:
    """One connection of a bridge. Methods raise MqttError."""

    def __init__(self, terms: BridgeTerms, owner: BridgeOwner, subscribed: list[bytes]) -> None:
        """``subscribed``: what the last connection gave to `BridgeOwner.keep_subscriptions`."""
        self._kept = subscribed
        self._terms = terms
        self._owner = owner
        self._is_v5 = terms.version == "5"
        self._inbound, self._outbound = _FrameReader(terms.packet_bytes_max), _FrameReader(_PACKET_BYTES_MAX)
        self._is_accepted = False
        self._may_retain = True
        self._bytes_max = _PACKET_BYTES_MAX
        self._subscribing: dict[int, list[str]] = {}
        self._granted = terms.taken
        self._echoes = ExpectedEchoes()
        self._greeting = b""
        self._pings = self._pongs = 0
        self._ping_at = math.inf
        self._watch = _AckWatch()
        self.flow: BridgeFlow = BridgeFlow(owner.history, owner.settle)
        self.ending: BridgeEnding = BridgeEnding.UNRELATED
        self.is_version_refused: bool = False
        self.takes_qos_1: bool = True
        self.keep_alive_s: int = _KEEP_ALIVE_S

    @property
    def is_up(self) -> bool:
        """Whether the other broker has answered CONNECT and SUBSCRIBE, whose packet ids are then free."""
        return self._is_accepted and not self._subscribing

    def hello(self) -> bytes:
        """Return the CONNECT for the other broker."""
        terms = self._terms
        flags = bool(terms.user) << 7 | bool(terms.password) << 6 | terms.is_clean << 1
        properties = encode_property(Property.MAXIMUM_PACKET_SIZE, terms.packet_bytes_max)
        properties += encode_property(Property.SESSION_EXPIRY, 0 if terms.is_clean else _NEVER_EXPIRES_S)
        rest = self._properties(properties) + prefixed(terms.client_id)
        if terms.state_topic:
            flags |= _RETAINED_WILL
            rest += self._properties(b"") + prefixed(terms.state_topic) + prefixed("0")
        rest += b"".join(prefixed(each) for each in (terms.user, terms.password) if each)
        return self._connect(flags, _KEEP_ALIVE_S, rest)

    def _connect(self, flags: int, keep_alive_s: int, rest: bytes) -> bytes:
        name = prefixed("MQIsdp" if self._terms.version == "3.1" else "MQTT")
        level = _LEVELS[self._terms.version] | _PRIVATE * self._terms.is_private
        return encode_packet(packets.CONNECT, name + bytes((level, flags)) + keep_alive_s.to_bytes(2) + rest)

    def _properties(self, data: bytes) -> bytes:
        return encode_varint(len(data)) + data if self._is_v5 else b""

    def _fields(self, frame: _Frame) -> _PublishFields:
        reader = MqttFieldReader(frame.body)
        fields = _PublishFields(reader.binary(), reader.take(2 if frame.first & 6 else 0))
        if not frame.is_cut:
            fields.properties = reader.take(reader.varint()) if self._is_v5 else b""
            fields.payload = frame.body[reader.position :]
        return fields

    def _publish(self, first: int, fields: _PublishFields) -> bytes:
        head = prefixed(fields.topic) + fields.packet_id + self._properties(fields.properties)
        return encode_packet(first, head + fields.payload)

    def _digest(self, fields: _PublishFields) -> bytes:
        content = prefixed(self._terms.client_id) + prefixed(fields.topic) + fields.payload
        return blake2b(content, digest_size=8).hexdigest().encode()

    # From the other broker

    def inward(self, data: bytes, now: float) -> bytes:
        """Take bytes of the other broker, and return those for this one."""
        ours: list[bytes] = []
        for frame in self._inbound.feed(data):
            first, body = frame.first, frame.body
            if not self._is_accepted:
                ours.append(self._accept(first, MqttFieldReader(body)))
                self._greeting, self._ping_at = self._subscribe() + self._state(), now + self.keep_alive_s / 2
            elif first & 0xF0 == packets.PUBLISH:
                ours.append(self._incoming(frame, now))
            elif first == packets.PUBACK:
                self._acknowledged(int.from_bytes(body[:2]), int.from_bytes(body[2:3]), now)
            elif first == packets.SUBACK:
                self._subscribed(body)
            elif first == packets.PINGRESP:
                self._ponged(now)
            elif first == packets.DISCONNECT:
                self.ending = _ENDINGS.get(code := int.from_bytes(body[:1]), BridgeEnding.CLOSED)
                raise violation(f"it was disconnected with {_reason_text(code)}")
            else:
                ours.append(encode_packet(first, body))
        return b"".join(ours)

    def _accept(self, first: int, reader: MqttFieldReader) -> bytes:
        """Note the other broker's limits, and turn its CONNACK into a CONNECT."""
        if first != packets.CONNACK:
            raise violation("the answer is not MQTT: check the port, and whether it needs TLS")
        flags, code = reader.take(2)
        if not code:
            wanted = [self._terms.key_of(each.filter) for each in self._terms.taken]
            self._kept = [key for key in self._kept if key in wanted] if flags & _SESSION_PRESENT else []
        self._owner.keep_subscriptions(self._kept)
        if code:
            self.is_version_refused = code == RETURN_CODES[ReasonCode.UNSUPPORTED_VERSION]
            raise violation(f"it was refused with {_reason_text(code)}: check the bridge's login and version")
        numbers: dict[int, int] = {}
        properties = MqttFieldReader(reader.take(reader.varint()) if self._is_v5 else b"")
        while properties.has_more:
            if (key := properties.number(1)) in _CONNACK_WIDTHS:
                numbers[key] = properties.number(_CONNACK_WIDTHS[key])
            else:
                for _ in range(2 if key == Property.USER else 1):
                    properties.binary()
        if numbers.get(_MAXIMUM_QOS) == 0 and any(each.qos for each in self._terms.sent):
            raise violation("the other broker takes only QoS 0: allow QoS 1 there")
        self._may_retain = numbers.get(_RETAIN_AVAILABLE) != 0
        self._is_accepted, self.keep_alive_s = True, numbers.get(_SERVER_KEEP_ALIVE) or _KEEP_ALIVE_S
        self._bytes_max = numbers.get(Property.MAXIMUM_PACKET_SIZE, _PACKET_BYTES_MAX)
        self.flow.window_max = numbers.get(Property.RECEIVE_MAXIMUM) or packets.PACKET_ID_MAX
        self.takes_qos_1 = numbers.get(_MAXIMUM_QOS) != 0
        expiry = self._properties(encode_property(Property.SESSION_EXPIRY, _NEVER_EXPIRES_S))
        return self._connect(0, 0, expiry + prefixed(self._terms.session_id))  # the shell watches for silence

    def _subscribe(self) -> bytes:
        terms = self._terms
        wanted = {text: qos for text, qos in highest_qos(terms.taken).items() if terms.key_of(text) not in self._kept}
        options, data = _REMOTE_OPTIONS * self._is_v5, b""
        for packet_id, start in enumerate(range(0, len(wanted), _FILTERS_PER_PACKET), 1):
            texts = self._subscribing[packet_id] = list(wanted)[start : start + _FILTERS_PER_PACKET]
            filters = b"".join(prefixed(each) + (options | wanted[each]).to_bytes() for each in texts)
            data += encode_packet(packets.SUBSCRIBE, packet_id.to_bytes(2) + self._properties(b"") + filters)
        return data

    def _state(self) -> bytes:
        topic = self._terms.state_topic.encode()
        return topic and self._publish(packets.PUBLISH | self._may_retain, _PublishFields(topic, b"", payload=b"1"))

    def _subscribed(self, body: bytes) -> None:
        texts = self._subscribing.pop(int.from_bytes(body[:2]), [])
        for text, code in zip(reversed(texts), reversed(body), strict=False):
            if code >= FIRST_FAILURE:
                self._granted = tuple(each for each in self._granted if each.filter != text)
                self._owner.report(f"the filter {text!r} was refused with {_reason_text(code)}")
            elif self._must_not_repeat(text, code):
                self._kept = [*self._kept, self._terms.key_of(text)]
        self._owner.keep_subscriptions(self._kept)

    def _must_not_repeat(self, text: str, granted_qos: int) -> bool:
        """In MQTT 3, each SUBSCRIBE brings the retained values, which would replace later ones that wait to go out.

        At QoS 0 they are all that makes up for an outage. MQTT 3.1 does not tell whether a session is present.
        """
        terms = self._terms
        has_backlog = min(granted_qos, highest_qos(terms.taken)[text]) > 0
        return terms.version == "3.1.1" and has_backlog and is_two_way(text, terms.sent)

    def _acknowledged(self, packet_id: int, code: int, now: float) -> None:
        if code < FIRST_FAILURE:
            self.flow.answered(packet_id, "", now)
        elif code == ReasonCode.NOT_AUTHORIZED or _ENDINGS.get(code) is BridgeEnding.BAD_MESSAGE:
            self.flow.answered(packet_id, f"the other broker refused it with {_reason_text(code)}", now)
        else:
            self.ending = _ENDINGS.get(code, BridgeEnding.CLOSED)
            raise violation(f"a publish was answered with {_reason_text(code)}, so messages wait")

    def _ponged(self, now: float) -> None:
        self._pongs += 1
        if self._pongs == self._watch.ping:
            suspect = self._owner.history.suspect  # a broker that is merely slow gets more time at each try
            tries = 1 if suspect is None else min(1 + suspect.failures, 16)
            self._watch.is_read, self._watch.due_at = True, now + _PATIENCE_S * tries

    def _incoming(self, frame: _Frame, now: float) -> bytes:
        fields = self._fields(frame)
        if not self._is_echo(frame, fields, now):
            # A subscription of earlier settings can bring other topics.
            fields.topic = crossed_topic(self._terms.taken, fields.topic) or _UNMAPPED_TOPIC
            data = self._publish(frame.first, fields)
            if frame.is_cut or len(data) > self._terms.packet_bytes_max:
                self._skip(fields, "messages_dropped_too_large", "raise mqtt.packet_bytes_max")
            elif flaw := _flaw_of(fields):
                self._skip(fields, "messages_dropped_refused", flaw)
            else:
                return data
        return self._publish(frame.first, _PublishFields(SKIPPED_TOPIC, fields.packet_id))

    def _skip(self, fields: _PublishFields, counter: str, why: str) -> None:
        self._owner.report(f"an incoming message of {fields.topic[:256].decode(errors='replace')!r} was dropped: {why}")
        self._owner.lose(counter, bool(fields.packet_id))

    def _is_echo(self, frame: _Frame, fields: _PublishFields, now: float) -> bool:
        if self._is_v5:
            return _MARK in fields.properties and _MARK + prefixed(self._digest(fields)) in fields.properties
        return not frame.is_cut and self._echoes.take(self._digest(fields), now)

    # To the other broker

    def outward(self, data: bytes, now: float) -> bytes:
        """Take bytes of this broker, and return its acknowledgements. Its messages wait for `take`."""
        theirs: list[bytes] = []
        for frame in self._outbound.feed(data):
            if frame.first & 0xF0 == packets.PUBLISH:
                self._outgoing(frame, now)
            elif frame.first not in (packets.CONNACK, packets.PINGRESP, packets.DISCONNECT):
                theirs.append(encode_packet(frame.first, frame.body))
        return b"".join(theirs)

    def _outgoing(self, frame: _Frame, now: float) -> None:
        fields, echo = self._fields(frame), b""
        fields.topic, packet_id = crossed_topic(self._terms.sent, fields.topic), int.from_bytes(fields.packet_id)
        if not self._terms.is_private and crossed_topic(self._terms.taken, fields.topic):
            if self._is_v5:  # some brokers ignore No Local, and only a mark tells an echo from an equal message
                fields.properties += _MARK + prefixed(self._digest(fields))
            else:
                echo = self._digest(fields)
        data = self._publish(frame.first if self._may_retain else frame.first & ~1, fields)
        if not fields.topic:
            self._refuse(packet_id, "messages_dropped_denied", "the bridge's settings give it no topic over there")
        elif len(data) > self._bytes_max:
            why = f"it has {len(data):,} bytes, and the other broker takes {self._bytes_max:,}"
            self._refuse(packet_id, "messages_dropped_too_large", why)
        elif packet_id or self.flow.plain_bytes < self._terms.plain_bytes_max:
            self.flow.add(BridgePublish(packet_id, fields.topic, data, echo), now)
        else:
            self._owner.lose("messages_dropped_slow_reader", 0)

    def _refuse(self, packet_id: int, counter: str, why: str) -> None:
        if packet_id:
            self._owner.settle(packet_id, why)
        else:
            self._owner.lose(counter, 0)

    @property
    def _may_send(self) -> bool:
        return self.is_up and not self._watch.is_read

    @property
    def due_at(self) -> float:
        """When to call `take` again, unless bytes come from either side before."""
        return min(self._ping_at, self._watch.due_at, self.flow.due_at if self._may_send else math.inf)

    def take(self, now: float) -> bytes:
        """Return what is due for the other broker."""
        data, self._greeting = bytearray(self._greeting), b""
        self._watch_oldest(now)
        while self._may_send and len(data) < _WRITE_BYTES and (publish := self.flow.take(now)) is not None:
            data += publish.data
            if publish.echo and crossed_topic(self._granted, publish.topic):
                self._echoes.add(publish.echo, now)
        self._watch_oldest(now)
        if self._ping_at <= now:
            self._pings, self._ping_at = self._pings + 1, now + self.keep_alive_s / 2
            data += encode_packet(packets.PINGREQ)
        return bytes(data)

    def _watch_oldest(self, now: float) -> None:
        oldest, watch = self.flow.oldest, self._watch
        if oldest is not watch.publish:
            self._watch = _AckWatch() if oldest is None else _AckWatch(oldest, now + _OVERDUE_S)
        elif watch.due_at <= now and watch.is_read:
            self.ending = BridgeEnding.UNANSWERED
            raise violation("the other broker answers pings, but does not acknowledge a message")
        elif watch.due_at <= now:
            watch.ping, watch.due_at, self._ping_at = self._pings + 1, math.inf, now
